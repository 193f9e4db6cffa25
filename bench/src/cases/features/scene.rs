//! The sidecars and leases that the features need, and the call that exercises each feature.

use std::cell::Cell;

use pawl_e2e::sidecar::SidecarProcess;
use serde_json::{Value, json};

use super::{Feature, caller::Caller};
use crate::{Error, api_client::ApiClient, cases::held::acquire_all, metrics::lost_leases};

const RIVAL_KEY: &str = "warehouse/lyon/stocktake";
const SHARED_KEY: &str = "catalogue/spring";
const DONE_KEY: &str = "payroll/north";
/// The prefix of the finished jobs that are listed. Those that the measurements add have others.
const LISTED_JOBS: &str = "invoices/";
const SEMAPHORE_KEY: &str = "render-farm";

const PERMITS: u32 = 23;
const RIVAL_PERMITS: u32 = 19;
const SEVERAL_KEYS: usize = 7;
/// The shared key has one other reader for this many held keys.
const KEYS_PER_READER: u32 = 3;

/// The occurrence of every job.
pub(super) const OCCURRENCE: &str = "batch-31";

/// What an interface is asked to do.
#[derive(Clone, Copy, Debug)]
pub(super) enum Operation {
    Lock,
    Try,
    Shared,
    Once,
    Permit(u32),
    Lead,
    Inspect,
    List,
    ListAll,
    ListDone,
    Status,
    Break,
}

#[derive(Debug)]
pub(super) struct Call {
    pub(super) operation: Operation,
    pub(super) keys: Vec<String>,
    /// Whether the call must be refused or skipped.
    pub(super) is_refused: bool,
}

/// The sidecar that is measured, and a rival on the same server.
pub(super) struct Scene {
    pub(super) sidecar: SidecarProcess,
    rival: SidecarProcess,
    held_keys: u32,
    last_key: Cell<u64>,
}

impl Scene {
    pub(super) async fn start(spec: &Value) -> Result<Self, Error> {
        // The plain leases must outlast a run on a slow machine.
        let mut spec = spec.clone();
        spec["lease"] = json!({ "idle": "2h" });
        let sidecar = SidecarProcess::start_with_identity("measured", &spec).await;
        let rival = SidecarProcess::start_with_identity("rival", &spec).await;

        // The first acquire may have to wait for a recovery pause.
        let mut client = ApiClient::connect_to(&rival).await?;
        let path = SidecarProcess::lock_path(RIVAL_KEY);
        client.acquire(&path, r#"{"wait":"30s"}"#).await?;

        let path = SidecarProcess::lock_path(SEMAPHORE_KEY);
        let body = json!({ "permits": PERMITS }).to_string();
        for _ in 0..RIVAL_PERMITS {
            client.acquire(&path, &body).await?;
        }

        finish_job(&mut client, DONE_KEY).await?;

        Ok(Self {
            sidecar,
            rival,
            held_keys: 0,
            last_key: Cell::new(0),
        })
    }

    /// Raises the number of the sidecar's held keys to `count`, and those of its readers and of
    /// the finished jobs with it.
    pub(super) async fn hold(&mut self, count: u32) -> Result<(), Error> {
        acquire_all(&self.sidecar, self.held_keys..count).await?;

        let mut client = ApiClient::connect_to(&self.sidecar).await?;
        let path = SidecarProcess::lock_path(SHARED_KEY);
        for _ in self.held_keys / KEYS_PER_READER..count / KEYS_PER_READER {
            let body = r#"{"mode":"shared","wait":"30s"}"#;
            client.acquire(&path, body).await?;
        }

        for number in self.held_keys..count {
            finish_job(&mut client, &format!("{LISTED_JOBS}{number}")).await?;
        }

        self.held_keys = count;
        Ok(())
    }

    /// Returns the µs of the next call for `feature`, without those of its preparation.
    pub(super) async fn time(&self, feature: Feature, caller: &mut Caller) -> Result<f64, Error> {
        let call = self.call(feature);
        if feature != Feature::Break {
            return caller.time(&call).await;
        }

        let mut client = ApiClient::connect_to(&self.sidecar).await?;
        let path = SidecarProcess::lock_path(&call.keys[0]);
        let lease = client.acquire(&path, "").await?;
        let micros = caller.time(&call).await?;

        // The key would otherwise stay closed, and add to the held keys of the next calls.
        client.release_lost(&lease.id).await?;
        Ok(micros)
    }

    fn call(&self, feature: Feature) -> Call {
        let fresh = |count| (0..count).map(|_| self.fresh_key()).collect();
        let (operation, keys) = match feature {
            Feature::Lock => (Operation::Lock, fresh(1)),
            Feature::RefusedTry => (Operation::Try, vec![RIVAL_KEY.into()]),
            Feature::Shared => (Operation::Shared, vec![SHARED_KEY.into()]),
            Feature::SeveralKeys => (Operation::Lock, fresh(SEVERAL_KEYS)),
            Feature::OnceRun => (Operation::Once, fresh(1)),
            Feature::OnceSkip => (Operation::Once, vec![DONE_KEY.into()]),
            Feature::Permit => (Operation::Permit(PERMITS), vec![SEMAPHORE_KEY.into()]),
            Feature::Lead => (Operation::Lead, fresh(1)),
            Feature::Inspect => (Operation::Inspect, vec![RIVAL_KEY.into()]),
            Feature::List => (Operation::List, Vec::new()),
            Feature::ListAll => (Operation::ListAll, Vec::new()),
            Feature::ListDone => (Operation::ListDone, vec![LISTED_JOBS.into()]),
            Feature::Status => (Operation::Status, Vec::new()),
            Feature::Break => (Operation::Break, fresh(1)),
        };

        Call {
            operation,
            keys,
            is_refused: matches!(feature, Feature::RefusedTry | Feature::OnceSkip),
        }
    }

    /// Fails if a lease was lost, because the features would then have had less to deal with.
    pub(super) async fn check_no_loss(&self) -> Result<(), Error> {
        let lost = lost_leases(&self.sidecar).await? + lost_leases(&self.rival).await?;
        if lost > 0.0 {
            return Err(format!("{lost} leases were lost, so the results are invalid").into());
        }
        Ok(())
    }

    fn fresh_key(&self) -> String {
        self.last_key.update(|last| last + 1);
        format!("shipment/{}/label", self.last_key.get())
    }
}

/// Runs the job with this key, and marks it as done.
async fn finish_job(client: &mut ApiClient, key: &str) -> Result<(), Error> {
    let body = json!({ "occurrence": OCCURRENCE }).to_string();
    let run = client.acquire(&format!("/v1/once/-/{key}"), &body).await?;
    client.release(&format!("{}?done=true", run.id)).await?;
    Ok(())
}

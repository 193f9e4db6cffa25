//! Tests of policies that the operator moves (invariant: One backend for each key).

use pawl_lock::LossReason;

use super::*;
use crate::engine::{EngineError, LeaseId, WITHDRAWAL_TIMEOUT};

const WITHDRAWAL: &str =
    "apiVersion: pawl.dev/v1alpha1\nkind: Withdrawal\nmetadata: {name: p, generation: 2}\n";

/// Returns a policy as the operator renders it.
fn delivered(generation: i64, purpose: &str, server: &str) -> String {
    let label = "labels: {app.kubernetes.io/managed-by: pawl-operator}";
    etcd_policy(generation, purpose, server).replace("name: p,", &format!("name: p, {label},"))
}

fn with_location_id(file: &str, id: &str) -> String {
    let annotation = format!("annotations: {{pawl.dev/location-id: {id}}}");
    file.replace("name: p,", &format!("name: p, {annotation},"))
}

/// A sidecar that has a lease at the server `a`, and whose time passes only when a test says so.
struct Holder {
    sidecar: TestSidecar,
    reloader: PolicyReloader,
    clock: ManualClockHandle,
    lease: LeaseId,
}

impl Holder {
    /// Replaces the only file, and reloads the directory.
    async fn mount(&mut self, name: &str, text: &str) {
        for entry in fs::read_dir(self.sidecar.dir.path()).unwrap() {
            fs::remove_file(entry.unwrap().path()).unwrap();
        }
        self.sidecar.write(name, text);
        self.advance(Duration::from_secs(1)).await;
    }

    /// Lets time pass, and reloads the directory every second.
    async fn advance(&mut self, duration: Duration) {
        for _ in 0..duration.as_secs() {
            self.reloader.reload();
            self.clock.advance(Duration::from_secs(1));
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    /// Returns why the lease was lost, or `None` while it is held.
    fn loss(&self) -> Option<LossReason> {
        match self.sidecar.engine.get_lease(&self.lease) {
            Ok(_) => None,
            Err(EngineError::Lost { reason, .. }) => Some(reason),
            Err(error) => panic!("{error}"),
        }
    }

    /// Returns the reason for which new requests are refused, if any.
    fn refusal(&self) -> Option<&'static str> {
        match self.sidecar.engine.find_policy("p") {
            Ok(_) => None,
            Err(EngineError::PolicyRefused { reason, .. }) => Some(reason),
            Err(error) => panic!("{error}"),
        }
    }
}

fn with_holder(purpose: &str, test: impl AsyncFnOnce(Holder)) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .build()
        .unwrap();

    runtime.block_on(LocalSet::new().run_until(async {
        let (manual, clock) = Clock::manual();
        let sidecar = TestSidecar::with_clock(manual, |it| Box::new(InMemoryOpener(it)));
        sidecar.write("p.yaml", &delivered(1, purpose, "a"));
        let reloader = sidecar.reloader();

        let drain = pawl_kit::drain::Drain::new();
        let (engine, signal) = (sidecar.engine.clone(), drain.signal());
        tokio::task::spawn_local(
            async move { engine.run(signal, ShutdownOptions::default()).await },
        );

        let policy = sidecar.engine.find_policy("p").unwrap();
        let key = Key::try_new("a").unwrap();
        let grant = sidecar
            .engine
            .acquire(&policy, key, AcquireOptions::default());
        let lease = grant.await.unwrap().lease_id;

        test(Holder {
            sidecar,
            reloader,
            clock,
            lease,
        })
        .await;
    }));
}

#[test]
fn a_withdrawn_policy_is_listed_until_its_revoked_leases_have_expired() {
    for purpose in ["Efficiency", "Correctness"] {
        with_holder(purpose, async |mut holder| {
            holder.mount("p.withdrawn.yaml", WITHDRAWAL).await;
            assert_eq!(holder.refusal(), Some("HeldBack"));
            assert_eq!(holder.sidecar.reloads("error"), 0);

            let margin = Duration::from_secs(2);
            holder
                .advance(WITHDRAWAL_TIMEOUT.saturating_sub(margin))
                .await;
            let lease = holder.sidecar.engine.get_lease(&holder.lease).unwrap();
            let left = lease
                .deadline
                .remaining(holder.sidecar.engine.clock().now());

            holder.advance(margin).await;
            assert_eq!(holder.loss(), Some(LossReason::PolicyRemoved));
            holder.advance(left.saturating_sub(margin)).await;
            assert_eq!(holder.sidecar.served(), [("p".to_owned(), 1)]);

            holder.advance(margin).await;
            assert_eq!(holder.sidecar.served(), []);
            assert_eq!(holder.refusal(), Some("HeldBack"));
        });
    }
}

#[test]
fn a_withdrawal_that_is_undone_revokes_nothing() {
    with_holder("Efficiency", async |mut holder| {
        holder.mount("p.withdrawn.yaml", WITHDRAWAL).await;
        holder
            .mount("p.yaml", &delivered(3, "Efficiency", "a"))
            .await;

        holder.advance(2 * WITHDRAWAL_TIMEOUT).await;
        assert_eq!((holder.loss(), holder.refusal()), (None, None));
    });
}

/// The other sidecars already use the new server.
#[test]
fn a_sidecar_that_has_missed_the_withdrawal_leaves_the_old_server_at_once() {
    for purpose in ["Efficiency", "Correctness"] {
        with_holder(purpose, async |mut holder| {
            holder.mount("p.yaml", &delivered(2, purpose, "b")).await;
            assert_eq!(holder.loss(), Some(LossReason::PolicyRemoved));
            assert_eq!(holder.refusal(), Some("HeldBack"));

            holder.advance(Duration::from_secs(12)).await;
            assert_eq!(holder.sidecar.served(), [("p".to_owned(), 2)]);
            assert_eq!(holder.refusal(), None);
        });
    }
}

/// The sidecar has skipped the version with both servers. Its first file may be that of an
/// operator that wrote no id.
#[test]
fn edits_that_keep_the_location_id_revoke_nothing() {
    for purpose in ["Efficiency", "Correctness"] {
        with_holder(purpose, async |mut holder| {
            for (generation, server) in [(1, "a"), (3, "b")] {
                let file = with_location_id(&delivered(generation, purpose, server), "first");
                holder.mount("p.yaml", &file).await;
            }

            holder.advance(2 * WITHDRAWAL_TIMEOUT).await;
            assert_eq!((holder.loss(), holder.refusal()), (None, None));
            assert_eq!(holder.sidecar.served(), [("p".to_owned(), 3)]);

            let moved = with_location_id(&delivered(4, purpose, "c"), "second");
            holder.mount("p.yaml", &moved).await;
            assert_eq!(holder.loss(), Some(LossReason::PolicyRemoved));
        });
    }
}

#[test]
fn a_rollback_and_an_upgrade_of_the_operator_revoke_nothing() {
    with_holder("Correctness", async |mut holder| {
        let file = delivered(1, "Correctness", "a");
        for file in [
            with_location_id(&file, "first"),
            etcd_policy(1, "Correctness", "a"),
            with_location_id(&file, "second"),
        ] {
            holder.mount("p.yaml", &file).await;
            assert_eq!((holder.loss(), holder.refusal()), (None, None));
        }
    });
}

#[test]
fn deleting_a_withdrawn_policy_lets_its_leases_finish() {
    with_holder("Efficiency", async |mut holder| {
        holder.mount("p.withdrawn.yaml", WITHDRAWAL).await;
        fs::remove_file(holder.sidecar.dir.path().join("p.withdrawn.yaml")).unwrap();

        holder.advance(2 * WITHDRAWAL_TIMEOUT).await;
        assert_eq!(holder.loss(), None);

        // Creating the policy at the new location starts the move again.
        holder.mount("p.withdrawn.yaml", WITHDRAWAL).await;
        holder.advance(WITHDRAWAL_TIMEOUT).await;
        assert_eq!(holder.loss(), Some(LossReason::PolicyRemoved));
    });
}

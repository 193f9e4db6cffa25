//! Refuses an acquire that would wait for a `pawl run`, which waits for this process.

use std::env;

use percent_encoding::percent_decode_str;

use super::HttpTransport;
use crate::error::Error;
use crate::request::{AcquireRequest, permit_key};

/// The lease of a `pawl run` that has started this process.
#[derive(Debug)]
pub(super) struct RunLease {
    policy: String,
    key: String,
    token: u64,
}

impl RunLease {
    /// Parses `PAWL_HELD`, whose entries are `POLICY/KEY=TOKEN` with an escaped key.
    pub(super) fn from_env() -> Vec<Self> {
        let variable = env::var("PAWL_HELD").unwrap_or_default();
        variable.split(' ').filter_map(Self::parse).collect()
    }

    fn parse(entry: &str) -> Option<Self> {
        let (policy, rest) = entry.split_once('/')?;
        let (key, token) = rest.split_once('=')?;
        Some(Self {
            policy: policy.to_owned(),
            key: percent_decode_str(key).decode_utf8().ok()?.into_owned(),
            token: token.parse().ok()?,
        })
    }
}

impl HttpTransport {
    /// Fails if runs hold a key of the request, or all of its permits.
    pub(super) async fn check_enclosing_runs(&self, request: &AcquireRequest) -> Result<(), Error> {
        let permits = request.permits.unwrap_or(1).max(1);

        for key in &request.keys {
            let mut held = 0;
            while held < permits && self.is_held_by_run(&permit_key(key, held), request).await? {
                held += 1;
            }

            if held == permits {
                let detail = format!(
                    "the key {key:?} is held by the `pawl run` that started this process; remove \
                     one of the two locks, or use the run's token from PAWL_FENCING_TOKEN"
                );
                return Err(Error::invalid("nested_lock", detail));
            }
        }
        Ok(())
    }

    /// Asks the sidecar, because the variable can outlive its lease, as in a daemon.
    async fn is_held_by_run(&self, key: &str, request: &AcquireRequest) -> Result<bool, Error> {
        let runs = || self.enclosing_runs.iter().filter(|run| run.key == key);
        if runs().next().is_none() {
            return Ok(false);
        }

        let state = self.inspect(&request.policy, key).await?;
        Ok(state.leases.iter().any(|lease| {
            !(request.is_shared && lease.is_shared)
                && runs().any(|run| run.policy == state.policy && run.token == lease.token)
        }))
    }
}

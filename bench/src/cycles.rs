//! Runs cycles (an acquire and its release) back to back, for the cases that count their cost.

use std::sync::atomic::{AtomicU32, Ordering};

use pawl_e2e::sidecar::SidecarProcess;

use crate::{Error, api_client::ApiClient};

/// Returns a key that this process has not used before.
fn fresh_key() -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    format!("fresh/{}", NEXT.fetch_add(1, Ordering::Relaxed))
}

impl ApiClient {
    /// Runs `cycles` cycles, all on `key`, or each on a fresh key if `key` is `None`. Fails if a
    /// lock is already held or was lost.
    pub(crate) async fn run(&mut self, cycles: u32, key: Option<&str>) -> Result<(), Error> {
        for _ in 0..cycles {
            let key = key.map_or_else(fresh_key, str::to_owned);
            let lease = self.acquire(&SidecarProcess::lock_path(&key), "").await?;
            self.release(&lease.id).await?;
        }
        Ok(())
    }
}

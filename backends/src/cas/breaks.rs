//! Reads and writes [break notes](pawl_lock::breaks), which are part of the holds' claims.

use std::time::Duration;

use pawl_lock::{
    BackendError, Key,
    breaks::{BreakWrite, BreakableHold},
};

use super::{CasBackend, store::Store};

impl<S: Store> CasBackend<S> {
    /// Implements [`pawl_lock::Backend::read_breaks`].
    pub(super) async fn read_record_breaks(
        &self,
        key: &Key,
        lock_delay: Duration,
    ) -> Result<Vec<BreakableHold>, BackendError> {
        self.store.admit().await?;

        let (holds, _revision) = self
            .update_record(key, |update| Ok(update.read_breaks(lock_delay)))
            .await?;
        Ok(holds)
    }

    /// Implements [`pawl_lock::Backend::write_break`]. Each write follows a read, which has waited
    /// for the rate limit.
    pub(super) async fn write_record_break(&self, write: &BreakWrite) -> Result<(), BackendError> {
        let updating = self.update_record(&write.key, |update| {
            update.write_break(write);
            Ok(())
        });
        updating.await.map(drop)
    }
}

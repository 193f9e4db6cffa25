//! Reads and changes [marks](pawl_lock::mark), which are part of the lock records.

use pawl_lock::{
    Backend as _, BackendError, Key, Occurrence,
    mark::{Mark, MarkRequest, MarkResponse},
};

use super::{CasBackend, store::Store};

impl<S: Store> CasBackend<S> {
    /// Implements [`pawl_lock::Backend::read_mark`].
    pub(super) async fn read_record_mark(
        &self,
        key: &Key,
        occurrence: Option<&Occurrence>,
    ) -> Result<Option<Mark>, BackendError> {
        self.store.admit().await?;

        let (mark, _revision) = self
            .update_record(key, |update| Ok(update.read_mark(occurrence)))
            .await?;

        // The server's time is known by now. An inspection decides nothing, so it needs no check.
        if occurrence.is_some() {
            self.check_wall_clocks()?;
        }
        Ok(mark)
    }

    /// Implements [`pawl_lock::Backend::change_mark`].
    pub(super) async fn change_record_mark(
        &self,
        request: &MarkRequest,
    ) -> Result<MarkResponse, BackendError> {
        // Like a renewal, this does not wait for the rate limit, because its lease has a deadline.
        let (response, _revision) = self
            .update_record(&request.key, |update| Ok(update.change_mark(request)))
            .await?;
        Ok(response)
    }
}

//! Releases a lease, and marks the run of a job.

use std::sync::Arc;
use std::time::Duration;

use tracing::debug;

use super::{Lease, Shared};
use crate::clock::Instant;
use crate::error::{Error, Lost};
use crate::transport::{EventStream, ReleaseKind, Transport};

/// How long a release waits for its response. Closing the stream releases the lease too.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// The same for a lease that is given up. Its deadline does not apply, because it may have passed.
const GIVE_UP_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the mark of a run is retried.
const MARK_TIMEOUT: Duration = Duration::from_secs(10);
const MARK_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long to wait for the end of the stream after a release, in order to reuse its connection.
const STREAM_END_TIMEOUT: Duration = Duration::from_millis(250);

impl Lease {
    /// Releases the lease, for all of its clones. Call it when the work has ended, also after a
    /// loss.
    ///
    /// It waits for the sidecar for at most about 2 s, and at most 0.5 s beyond the deadline.
    /// Without a response it still succeeds, because closing the connection releases the lease too.
    /// Calling it on another clone sends nothing, and has the same result. Of
    /// [nested](crate::Acquire::reentrant) leases, only the last one frees the key.
    ///
    /// # Errors
    /// The lease was lost before this call, so the end of the work was not protected.
    ///
    /// # Cancel safety
    /// Once the future has been polled, the release runs to its end in a task, and dropping the
    /// future only discards the result. Before that, dropping the future drops the lease.
    pub async fn release(self) -> Result<(), Lost> {
        match self.end(ReleaseKind::Plain).await {
            Err(Error::Lost(lost)) => Err(lost),
            _ => Ok(()),
        }
    }

    /// Like [`release`](Self::release), but succeeds only if the job is marked as done.
    pub(crate) async fn mark_and_release(self) -> Result<(), Error> {
        // If this fails, the lease has ended, which the release reports.
        let _ = self.wait_for_inner().await;

        match self.end(ReleaseKind::Mark).await? {
            ReleaseKind::Mark => Ok(()),
            ReleaseKind::Plain | ReleaseKind::GiveUp => Err(Lost::released(self.keys()).into()),
        }
    }

    /// Begins the release unless that has happened, and waits for its end. Returns its kind.
    async fn end(&self, requested: ReleaseKind) -> Result<ReleaseKind, Error> {
        if !self.0.leave()? {
            return Ok(ReleaseKind::Plain);
        }
        let kind = self.0.shared.begin_release(requested)?;

        let lease = Arc::clone(&self.0.shared);
        #[expect(
            clippy::disallowed_methods,
            reason = "a release must outlive a cancelled caller, and its timeouts bound the task"
        )]
        let task = tokio::spawn(async move {
            let result = lease.release_result.get_or_init(|| lease.release(kind));
            result.await.clone()
        });
        let result = task.await.unwrap_or_else(|error| Err(not_marked(error)));

        match &self.0.shared.state.lock().loss {
            Some(lost) => Err(lost.clone().into()),
            None => result.map(|()| kind),
        }
    }
}

impl Shared {
    /// Records that the work has ended. The first call decides the kind of the release.
    fn begin_release(&self, requested: ReleaseKind) -> Result<ReleaseKind, Lost> {
        let mut state = self.refresh()?;

        // A lost lease is released too, which tells the sidecar that the work has stopped. Its run
        // is never marked, because the work may have returned early for that very reason.
        let kind = match &state.loss {
            Some(lost) if lost.is_deadline() => ReleaseKind::GiveUp,
            Some(_) => ReleaseKind::Plain,
            None => requested,
        };
        let kind = *state.release.get_or_insert(kind);
        state.renewer.abort_all();

        self.changed.notify_waiters();
        Ok(kind)
    }

    /// Sends the `DELETE`, and then closes the stream. It fails only if a mark is not confirmed.
    async fn release(&self, kind: ReleaseKind) -> Result<(), Error> {
        let response = match kind {
            ReleaseKind::Mark => self.mark().await,
            ReleaseKind::Plain | ReleaseKind::GiveUp => {
                let give_up_at = self.give_up_time(kind);
                self.transport.release(&self.grant, kind, give_up_at).await
            }
        };
        debug!(keys = ?self.grant.keys, ?response, "released");

        if response.is_ok() {
            let give_up_at = self.give_up_after(STREAM_END_TIMEOUT);
            let clock = self.transport.clock();
            clock.timeout_at(give_up_at, self.stream_finished()).await;
        }

        let mut state = self.state.lock();
        state.stream = None;
        state.reader.abort_all();

        match response {
            Err(Error::Lost(lost)) => match &mut state.loss {
                // Only the sidecar knows why no renewal came.
                Some(known) if known.is_deadline() && !lost.is_release() => known.add_cause(&lost),
                _ => self.record_loss(&mut state, lost),
            },
            Err(error) if kind == ReleaseKind::Mark => return Err(not_marked(error)),
            _ => {}
        }
        Ok(())
    }

    /// Marks the run. Repeating the request is safe, even if an earlier one took effect.
    async fn mark(&self) -> Result<(), Error> {
        let clock = self.transport.clock();
        let give_up_at = self.give_up_time(ReleaseKind::Mark);

        // The last attempt may only have run out of time.
        let mut first_error = None;
        loop {
            let request = self
                .transport
                .release(&self.grant, ReleaseKind::Mark, give_up_at);
            let error = match request.await {
                Err(error @ Error::Unavailable { .. }) => error,
                response => return response,
            };

            let stream_end = self.refresh()?.stream_end.clone();
            if let Some(lost) = stream_end.filter(|end| !end.is_release()) {
                return Err(lost.into());
            }
            if clock.until(give_up_at) <= MARK_RETRY_DELAY {
                return Err(first_error.unwrap_or(error));
            }
            first_error.get_or_insert(error);
            clock.sleep(MARK_RETRY_DELAY).await;
        }
    }

    async fn stream_finished(&self) {
        loop {
            let changed = self.changed.notified();
            if self.refresh().is_ok_and(|state| state.is_stream_finished) {
                return;
            }
            changed.await;
        }
    }

    /// Returns until when a release that starts now waits for the sidecar.
    fn give_up_time(&self, kind: ReleaseKind) -> Instant {
        match kind {
            ReleaseKind::Plain => self.give_up_after(RELEASE_TIMEOUT),
            ReleaseKind::Mark => self.give_up_after(MARK_TIMEOUT),
            ReleaseKind::GiveUp => self.transport.clock().now() + GIVE_UP_TIMEOUT,
        }
    }

    /// Returns the end of a timeout that starts now. No call of a holder outlasts its deadline.
    fn give_up_after(&self, timeout: Duration) -> Instant {
        let deadline = self.state.lock().deadline;
        deadline.min(self.transport.clock().now() + timeout)
    }

    /// Sends the `DELETE` of a lease that was not released. The sidecar would take the mere end of
    /// the stream for a crash, and apply the lock delay.
    pub(super) fn release_in_background(&self) {
        let Transport::Http(http) = &self.transport else {
            return drop(self.take_stream());
        };
        let Ok(kind) = self.begin_release(ReleaseKind::Plain) else {
            return;
        };

        let give_up_at = self.give_up_time(kind);
        let (transport, grant) = (self.transport.clone(), Arc::clone(&self.grant));
        let stream = self.take_stream();

        // The timeout includes the time in the queue, so a frozen sidecar causes no backlog.
        http.background.run(async move {
            let response = transport.release(&grant, kind, give_up_at).await;
            debug!(keys = ?grant.keys, ?response, "released a dropped lease");
            drop(stream);
        });
    }

    fn take_stream(&self) -> Option<Box<dyn EventStream>> {
        let mut state = self.state.lock();
        state.reader.abort_all();
        state.stream.take()
    }
}

/// Completes a release whose task was dropped with its runtime.
impl Drop for Shared {
    fn drop(&mut self) {
        if self.state.get_mut().stream.is_some() && !self.creator.has_forked() {
            self.release_in_background();
        }
    }
}

fn not_marked(cause: impl std::fmt::Display) -> Error {
    let detail =
        format!("the work succeeded but was not marked as done, and may run again: {cause}");
    Error::unavailable("not_marked", detail)
}

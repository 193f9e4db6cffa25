//! The floor (the highest token of all deleted records), for servers that cannot compare two
//! records in one write.
//!
//! A sweep raises the floor before it deletes a record. A process that creates the record again may
//! not know the new floor yet, so it marks the record as
//! [provisional](pawl_lock::record::LockRecord::is_provisional). After each grant from such a
//! record, it reads the floor and verifies the token. Nobody waits, and no clock is involved.
//! `docs/development/servers.md` has the full argument (invariant: Increasing tokens).

use parking_lot::Mutex;
use pawl_lock::{
    BackendError, Owner,
    backend::{AcquireRequest, AcquireResponse, CallOutcome, ErrorCategory},
    record::{CapacityError, FloorRecord, RecordCodec as _, RecordUpdate, RecordVersion},
};

use super::{
    CasBackend, MAX_TRIES,
    store::{ConditionalWrite, RecordName, Store, WriteResult},
    unreadable_record_error,
};

/// The highest floor that this process has read. The stored floor may be higher at any time.
#[derive(Default, Debug)]
pub struct CachedFloor(Mutex<Option<u64>>);

/// A response to an acquire, whose token may still have to be verified.
pub(super) struct UnverifiedResponse {
    response: AcquireResponse,
    is_provisional: bool,
}

impl CachedFloor {
    /// Returns the cached floor, and reads it if there is none. See [`Store::floor`].
    pub(crate) async fn get(&self, store: &impl Store) -> Result<u64, BackendError> {
        let cached = *self.0.lock();
        match cached {
            Some(token) => Ok(token),
            None => Ok(self.refresh(store).await?.0.token),
        }
    }

    /// Reads the floor and its version from the store.
    pub(crate) async fn refresh(
        &self,
        store: &impl Store,
    ) -> Result<(FloorRecord, Option<RecordVersion>), BackendError> {
        let stored = store.read(&RecordName::Floor).await?;
        let floor = stored
            .as_ref()
            .map(|stored| FloorRecord::parse(&stored.value))
            .transpose()
            .map_err(|error| unreadable_record_error(&store.location(&RecordName::Floor), &error))?
            .unwrap_or_default();

        // The responses to concurrent reads may arrive in any order.
        let mut cached = self.0.lock();
        *cached = (*cached).max(Some(floor.token));
        Ok((floor, stored.map(|stored| stored.version)))
    }

    /// Raises the stored floor to at least `token`. Returns false if another process wrote it
    /// concurrently.
    pub(crate) async fn raise(&self, store: &impl Store, token: u64) -> Result<bool, BackendError> {
        let (mut floor, version) = self.refresh(store).await?;
        let current = floor.token;
        if current >= token {
            return Ok(true);
        }

        floor.raise(token);
        let write = ConditionalWrite::new(
            &RecordName::Floor,
            floor.encode(),
            version.as_ref(),
            current,
        );
        Ok(matches!(store.write(write).await?, WriteResult::Applied(_)))
    }
}

impl UnverifiedResponse {
    /// Applies an acquire to a record.
    pub(super) fn acquire(
        update: &mut RecordUpdate<'_>,
        request: &AcquireRequest,
        host: Option<&Owner>,
    ) -> Result<Self, CapacityError> {
        let response = update.acquire(request)?;
        if let (AcquireResponse::Granted(_), Some(host)) = (&response, host) {
            update.record_host(request.hold, host);
        }

        Ok(Self {
            response,
            is_provisional: update.record.is_provisional,
        })
    }
}

impl<S: Store> CasBackend<S> {
    /// Verifies the response to an acquire that left the record at `revision`, and records it in
    /// the local state.
    pub(super) async fn finish_acquire(
        &self,
        request: &AcquireRequest,
        unverified: UnverifiedResponse,
        revision: u64,
    ) -> Result<AcquireResponse, BackendError> {
        // The hold has been written, whichever later request fails.
        let verified = self.verify_token(request, unverified, revision).await;
        let (mut response, revision) =
            verified.map_err(|error| error.with_outcome(CallOutcome::Unknown))?;

        match &mut response {
            AcquireResponse::Granted(granted) => {
                granted.session = self.local.record_grant(request, revision);
            }
            AcquireResponse::Busy(_) => self.local.record_busy(request),
        }
        Ok(response)
    }

    /// Repeats an acquire until its token is known to be above those of all deleted records.
    /// Returns the last response and revision.
    async fn verify_token(
        &self,
        request: &AcquireRequest,
        mut unverified: UnverifiedResponse,
        mut revision: u64,
    ) -> Result<(AcquireResponse, u64), BackendError> {
        for _ in 0..MAX_TRIES {
            let floor = self.store.cached_floor();
            let floor = floor.filter(|_| unverified.is_provisional);
            let is_verified = match (&unverified.response, floor) {
                (AcquireResponse::Granted(granted), Some(floor)) => {
                    let (floor, _version) = floor.refresh(&self.store).await?;
                    granted.token.millis() > floor.token
                }
                _ => true,
            };
            if is_verified {
                return Ok((unverified.response, revision));
            }

            // With the floor that was just read, this assigns a larger token.
            let updating = self.update_record(&request.key, |update| {
                UnverifiedResponse::acquire(update, request, self.participant.host.as_ref())
            });
            (unverified, revision) = updating.await?;
        }

        let message = format!(
            "cannot assign a token for {}: concurrent deletions of other locks keep raising the \
             token floor",
            request.key
        );
        Err(BackendError::new(
            ErrorCategory::Unavailable,
            CallOutcome::Unknown,
            message,
        ))
    }
}

//! The floor (the highest token of all deleted records), for servers that cannot compare two
//! records in one write.
//!
//! Each process caches the floor for a limited time, counted from before it sent the read. A sweep
//! raises the floor, waits for twice that time, and only then deletes records. So a process that
//! finds a record missing already knows a floor that is at least the deleted record's last token.

use std::time::Duration;

use parking_lot::Mutex;
use pawl_kit::clock::Clock;
use pawl_lock::{
    BackendError, Instant,
    record::{FloorRecord, RecordCodec as _, RecordVersion},
};

use super::{
    store::{ConditionalWrite, RecordName, Store, WriteResult},
    unreadable_record_error,
};

/// The floor as this process last read it.
pub(crate) struct CachedFloor {
    clock: Clock,
    /// The floor, and when this cached value expires.
    cached: Mutex<(u64, Instant)>,
}

impl CachedFloor {
    pub(crate) fn new(clock: Clock) -> Self {
        Self {
            clock,
            cached: Mutex::default(),
        }
    }

    /// Returns the floor, and reads it again if the cached value has expired. See [`Store::floor`].
    pub(crate) async fn get(&self, store: &impl Store) -> Result<u64, BackendError> {
        let (token, expires_at) = *self.cached.lock();
        if self.clock.now() < expires_at {
            return Ok(token);
        }

        let (token, _version) = self.refresh(store).await?;
        Ok(token)
    }

    /// Reads the floor and its version from the store. [`Store::check`] calls this often enough
    /// that lock operations do not have to.
    pub(crate) async fn refresh(
        &self,
        store: &impl Store,
    ) -> Result<(u64, Option<RecordVersion>), BackendError> {
        let expires_at = self.clock.now().saturating_add(cache_lifetime(store));
        let stored = store.read(&RecordName::Floor).await?;
        let floor = stored
            .as_ref()
            .map(|stored| FloorRecord::parse(&stored.value))
            .transpose()
            .map_err(|error| unreadable_record_error(store, &RecordName::Floor, &error))?;

        let token = floor.map_or(0, |floor| floor.token);
        *self.cached.lock() = (token, expires_at);
        Ok((token, stored.map(|stored| stored.version)))
    }

    /// Raises the floor to at least `token`, and waits until every process's cached value has
    /// expired. Returns false if another process wrote the floor concurrently.
    pub(crate) async fn raise(&self, store: &impl Store, token: u64) -> Result<bool, BackendError> {
        let (current, version) = self.refresh(store).await?;
        if current < token {
            let write = ConditionalWrite::new(
                &RecordName::Floor,
                FloorRecord::new(token).encode(),
                version.as_ref(),
                current,
            );
            if !matches!(store.write(write).await?, WriteResult::Applied(_)) {
                return Ok(false);
            }
        }

        self.clock.sleep(cache_lifetime(store) * 2).await;
        Ok(true)
    }
}

/// Returns how long a process may use the floor after it started to read it.
fn cache_lifetime(store: &impl Store) -> Duration {
    store.unused_after() / 10
}

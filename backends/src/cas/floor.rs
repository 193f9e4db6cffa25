//! The token floor, for servers that cannot compare two records in one write.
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
    unreadable,
};

/// The floor as this process last read it.
pub(crate) struct KnownFloor {
    clock: Clock,
    /// The floor, and when this cached value expires.
    known: Mutex<(u64, Instant)>,
}

impl KnownFloor {
    pub(crate) fn new(clock: Clock) -> Self {
        Self {
            clock,
            known: Mutex::default(),
        }
    }

    /// Returns the floor, and reads it again if the cached value has expired. See [`Store::floor`].
    pub(crate) async fn get(&self, store: &impl Store) -> Result<u64, BackendError> {
        let (token, until) = *self.known.lock();
        if self.clock.now() < until {
            return Ok(token);
        }
        Ok(self.read(store).await?.0)
    }

    /// Reads the floor and its version from the store. [`Store::check`] calls this often enough
    /// that lock operations do not have to.
    pub(crate) async fn read(
        &self,
        store: &impl Store,
    ) -> Result<(u64, Option<RecordVersion>), BackendError> {
        let until = self.clock.now().saturating_add(validity(store));
        let stored = store.read(&RecordName::Floor).await?;
        let floor = stored
            .as_ref()
            .map(|stored| FloorRecord::parse(&stored.value))
            .transpose()
            .map_err(|why| unreadable(store, &RecordName::Floor, &why))?;

        let token = floor.map_or(0, |floor| floor.token);
        *self.known.lock() = (token, until);
        Ok((token, stored.map(|stored| stored.version)))
    }

    /// Raises the floor to at least `token`, and waits until every process's cached value has
    /// expired. Returns false if another process wrote the floor concurrently.
    pub(crate) async fn raise(&self, store: &impl Store, token: u64) -> Result<bool, BackendError> {
        let (known, version) = self.read(store).await?;
        if known < token {
            let put = ConditionalWrite::of(
                &RecordName::Floor,
                FloorRecord::at(token).encode(),
                version.as_ref(),
                known,
            );
            if !matches!(store.write(put).await?, WriteResult::Done(_)) {
                return Ok(false);
            }
        }

        self.clock.sleep(validity(store) * 2).await;
        Ok(true)
    }
}

/// Returns how long a process may use the floor after it started to read it.
fn validity(store: &impl Store) -> Duration {
    store.unused_after() / 10
}

//! The [`Store`] trait, which abstracts over servers that support compare-and-swap on small
//! records.

use std::{future::Future, time::Duration};

use pawl_lock::{
    BackendError, Instant, Key, Ttl,
    backend::{BackendProfile, Finding, SafetyClass},
    record::{LockRecord, RecordCodec as _, RecordVersion, heartbeat::HeartbeatId},
};
use sha2::{Digest as _, Sha256};

use super::floor::CachedFloor;
use crate::Scope;

pub mod bucket;
pub mod etcd;
pub mod kubernetes;
pub mod memory;
pub mod zookeeper;

/// The default value of [`Store::queue_write_interval`].
pub(super) const DEFAULT_QUEUE_WRITE_INTERVAL: Duration = Duration::from_millis(125);

/// The name of a record within its scope.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum RecordName {
    /// The holders and waiters of a key.
    Lock(Key),
    /// The heartbeat that extends one process's holds with one ttl.
    Heartbeat(HeartbeatId),
    /// The schedule and the progress of the sweeps of unused records.
    Sweep,
    /// The highest token of all deleted records, on servers that cannot check it as part of each
    /// write.
    Floor,
}

impl RecordName {
    /// Returns a name that every server accepts: at most 67 bytes of `[a-z0-9.-]`, such as
    /// `report-daily-<hash>`.
    ///
    /// Two keys could have the same short name. The record contains the full key, so such a
    /// collision is an error rather than a shared lock.
    pub(crate) fn short_name(&self, scope: &Scope) -> String {
        let name_for_key = |key: &Key| {
            let words = key
                .as_str()
                .split(|char: char| !char.is_ascii_alphanumeric());
            let words: Vec<_> = words.filter(|word| !word.is_empty()).collect();
            let mut slug = words.join("-").to_ascii_lowercase();
            slug.truncate(40);

            let name = format!(
                "{}-{}",
                slug.trim_end_matches('-'),
                short_hash(&scope.qualify(key))
            );
            name.trim_start_matches('-').to_owned()
        };

        match self {
            Self::Lock(key) => name_for_key(key),
            Self::Heartbeat(id) => format!("heartbeat.{id}"),
            Self::Sweep => "sweep".to_owned(),
            Self::Floor => "floor".to_owned(),
        }
    }

    /// Recovers the name of a lock or a heartbeat from its [short name](Self::short_name)
    /// and its stored value. Returns `None` for any other record.
    pub(crate) fn from_short_name(scope: &Scope, short: &str, value: &[u8]) -> Option<Self> {
        let name = match short.split_once('.') {
            Some(("heartbeat", id)) => Self::Heartbeat(id.parse().ok()?),
            Some(_) => return None,
            None => Self::Lock(Key::try_new(&LockRecord::parse(value).ok()?.key).ok()?),
        };
        (name.short_name(scope) == short).then_some(name)
    }
}

/// Returns the first 80 bits of a string's SHA-256 as 20 hexadecimal digits.
pub(crate) fn short_hash(text: &str) -> String {
    let digest = Sha256::digest(text.as_bytes());
    let bits = digest[..10]
        .iter()
        .fold(0, |bits, byte| bits << 8 | u128::from(*byte));
    format!("{bits:020x}")
}

/// One page of the records in a scope.
#[derive(Default, Debug)]
pub struct RecordPage {
    pub(crate) records: Vec<(RecordName, StoredRecord)>,
    /// The store-specific cursor of the next page, or `None` if this is the last page.
    pub(crate) next_cursor: Option<String>,
}

/// A record's raw value and version, as read from the server.
#[derive(Clone, Debug)]
pub struct StoredRecord {
    /// The encoded record. The store treats it as opaque bytes.
    pub value: Vec<u8>,
    /// The version that a [`ConditionalWrite`] must name to replace this value.
    pub version: RecordVersion,
    /// A lower bound on how long the record has been unchanged, by the server's clock. Zero if the
    /// server has no reliable clock.
    pub(crate) age: Duration,
}

impl StoredRecord {
    /// Creates a record of unknown age, for servers without a reliable clock.
    pub(crate) const fn new(value: Vec<u8>, version: RecordVersion) -> Self {
        Self {
            value,
            version,
            age: Duration::ZERO,
        }
    }
}

/// A write that takes effect only if the record still has the expected version.
#[derive(Debug)]
pub struct ConditionalWrite<'a> {
    pub(crate) name: &'a RecordName,
    pub(crate) value: Vec<u8>,
    /// The expected version, or `None` if the record must not exist yet.
    pub(crate) version: Option<&'a RecordVersion>,
    /// The value of [`Store::floor`] that the write is based on.
    pub(crate) floor: u64,
    /// Whether the write grants or extends a hold.
    pub(crate) is_grant: bool,
    /// The decoded value, if this is a lock record.
    pub(crate) lock: Option<&'a LockRecord>,
}

impl<'a> ConditionalWrite<'a> {
    /// Creates a write that neither grants nor extends a hold.
    ///
    /// `version` is the version that the record must still have, or `None` if the record must not
    /// exist yet. `floor` is the value of [`Store::floor`] that the write is based on.
    pub const fn new(
        name: &'a RecordName,
        value: Vec<u8>,
        version: Option<&'a RecordVersion>,
        floor: u64,
    ) -> Self {
        Self {
            name,
            value,
            version,
            floor,
            is_grant: false,
            lock: None,
        }
    }
}

/// The server's response to a [`ConditionalWrite`].
#[derive(Debug)]
pub enum WriteResult {
    /// The write took effect, and the record now has this version.
    Applied(RecordVersion),
    /// The write was rejected, and the server returned the current record, or `None` if there is
    /// none.
    ConflictWith(Option<StoredRecord>),
    /// The write was rejected because the version has changed or the floor has risen. The caller
    /// must read the record again.
    Conflict,
}

/// An instruction to start or stop watching a record.
#[derive(Debug)]
pub enum WatchCommand {
    /// Report all changes to the record after this version. If there is no version, first read the
    /// record and report its current value.
    Start(RecordName, Option<RecordVersion>),
    /// Stop reporting changes to the record.
    Stop(RecordName),
}

/// The consumer of [`Store::watch`]. It chooses the records to watch, and receives their changes.
pub trait StoreWatcher: Sync {
    /// Waits for the next watch to start or stop. Cancel safe.
    fn next_command(&self) -> impl Future<Output = WatchCommand> + Send;

    /// Reports a record's new value, or `None` if it was deleted. `wall_ms` is the current
    /// [`Store::wall_clock_ms`].
    fn on_change(&self, name: &RecordName, stored: Option<StoredRecord>, wall_ms: i64);

    /// Reports that all watches were lost and changes may have been missed. The watcher then
    /// requests its watches again.
    fn on_watches_lost(&self);

    /// Reports that a change may have been missed, although the watches continue.
    fn request_resync(&self);

    /// Returns this process's heartbeats that are beating at `now`, each with its ttl.
    fn own_heartbeats(&self, now: Instant) -> Vec<(HeartbeatId, Duration)>;
}

/// A server that supports compare-and-swap on small records.
///
/// A store knows nothing about the lock algorithm. It reads, writes, watches, lists and deletes the
/// records of one [`Scope`], and the `cas` module builds a [`pawl_lock::Backend`] on top of that.
///
/// # Contract
/// * [`Store::read`] and [`Store::confirm_version`] are linearizable.
/// * A write that got no response may still take effect later, but only on the version that it
///   expected.
/// * A record's version does not recur within an hour, even if the record is deleted in between. If
///   the server reuses versions after a restore, a store that has a connection ties each version to
///   the connection that read it.
/// * A write is sent only once. A retry would see the effect of the first copy, and mistake it for
///   a write by another process.
/// * Every error says whether the call may have taken effect.
///
/// # Example
/// A read-modify-write loop that works on any store, here run on the in-memory one:
///
/// ```
/// use pawl_backends::{ConditionalWrite, RecordName, Scope, Store, WriteResult};
/// use pawl_backends::memory::MemoryStore;
/// use pawl_kit::clock::Clock;
/// use pawl_lock::{BackendError, Key};
///
/// /// Appends a byte to a record without losing concurrent updates.
/// async fn append(store: &impl Store, name: &RecordName, byte: u8) -> Result<(), BackendError> {
///     loop {
///         let (mut value, version) = match store.read(name).await? {
///             Some(record) => (record.value, Some(record.version)),
///             None => (Vec::new(), None),
///         };
///         value.push(byte);
///
///         let floor = store.floor().await?;
///         let write = ConditionalWrite::new(name, value, version.as_ref(), floor);
///         if let WriteResult::Applied(_) = store.write(write).await? {
///             return Ok(());
///         }
///         // Another process wrote first. Start again from its value.
///     }
/// }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let store = MemoryStore::new(Clock::system()).scoped(&Scope::with_prefix("example")?);
/// let name = RecordName::Lock(Key::try_new("report")?);
///
/// append(&store, &name, b'a').await?;
/// let stale = store.read(&name).await?.expect("the record was just written");
/// append(&store, &name, b'b').await?;
///
/// // A write that expects an outdated version has no effect.
/// let floor = store.floor().await?;
/// let write = ConditionalWrite::new(&name, b"lost".to_vec(), Some(&stale.version), floor);
/// assert!(!matches!(store.write(write).await?, WriteResult::Applied(_)));
///
/// let current = store.read(&name).await?.expect("the record still exists");
/// assert_eq!(current.value, b"ab");
/// # Ok(())
/// # }
/// ```
pub trait Store: Send + Sync + 'static {
    /// The properties of the backend that is built on this store.
    const PROFILE: BackendProfile;

    /// Whether the records live in this process. If so, each renewal writes the key's record
    /// instead of a heartbeat, and [`Store::watch`] reports all changes without being asked to.
    const IS_LOCAL: bool = false;

    /// Whether to read an uncached record before writing it, because a rejected write is expensive.
    const READS_FIRST: bool = false;

    /// The number of claims from which [`Store::confirm_version`] is tried before a read. That
    /// costs a further round trip if the cached record is outdated.
    const LARGE_RECORD_CLAIMS: usize = 5;

    /// How many reads a list of keys sends at a time. A store that needs a connection for each
    /// read sets a lower limit.
    const MAX_CONCURRENT_READS: usize = 500;

    /// Returns the target interval between writes that refresh the queue entries of one record,
    /// however many waiters it has.
    fn queue_write_interval(&self) -> Duration {
        DEFAULT_QUEUE_WRITE_INTERVAL
    }

    /// Returns whether each write costs money. Queue entries then last for a whole ttl.
    fn has_costly_writes(&self) -> bool {
        false
    }

    /// Applies the store's rate limit, if it has one. Called before new work such as an acquire,
    /// but not before renewals and plain releases, which existing holds depend on.
    fn admit(&self) -> impl Future<Output = Result<(), BackendError>> + Send {
        std::future::ready(Ok(()))
    }

    /// Fails with [`BackendError::recovering`] while the server grants nothing after a restore.
    /// The holds in its records may then have been released long ago.
    ///
    /// This only gives refusals their reason. [`Store::write`] must enforce the pause.
    fn check_recovery_pause(&self) -> impl Future<Output = Result<(), BackendError>> + Send {
        std::future::ready(Ok(()))
    }

    /// Records that a hold with this ttl exists, so that a connection that stops responding is
    /// replaced before the hold expires.
    fn record_ttl(&self, ttl: Duration) {
        let _ = ttl;
    }

    /// Like [`Self::record_ttl`], for a hold that is about to be renewed.
    fn record_renewal(&self, ttl: Duration) {
        let _ = ttl;
    }

    /// Returns whether a watch is certain to report every change to this record, or else to report
    /// its own failure through [`StoreWatcher::on_watches_lost`]. If not, renewals read the record
    /// periodically.
    fn has_reliable_watch(&self, name: &RecordName) -> bool {
        let _ = name;
        false
    }

    /// Says where the server keeps a record, such as `the node /pawl/a`, for error messages.
    fn location(&self, name: &RecordName) -> String;

    /// Reads a record. Returns `None` if it does not exist.
    fn read(
        &self,
        name: &RecordName,
    ) -> impl Future<Output = Result<Option<StoredRecord>, BackendError>> + Send;

    /// Returns true if the record still has this version, without transferring its value. A store
    /// that has no such request returns false.
    fn confirm_version(
        &self,
        name: &RecordName,
        version: &RecordVersion,
    ) -> impl Future<Output = Result<bool, BackendError>> + Send {
        let _ = (name, version);
        std::future::ready(Ok(false))
    }

    /// Writes a record if it still has the expected version. A conflict is a [`WriteResult`], not
    /// an error.
    fn write(
        &self,
        write: ConditionalWrite<'_>,
    ) -> impl Future<Output = Result<WriteResult, BackendError>> + Send;

    /// Returns the highest token of all deleted records.
    ///
    /// The store must reject writes that are based on a lower floor, unless it has a
    /// [`Store::cached_floor`].
    fn floor(&self) -> impl Future<Output = Result<u64, BackendError>> + Send;

    /// Returns the cache behind [`Store::floor`] if the server cannot compare the floor as part of
    /// a write. The tokens of new records are then [verified](super::floor) after the write.
    fn cached_floor(&self) -> Option<&CachedFloor> {
        None
    }

    /// Returns the [server's wall clock](super::server_clock) in milliseconds since 1970. It is
    /// known once [`Store::floor`] or any other request has succeeded.
    fn wall_clock_ms(&self) -> i64;

    /// Returns the estimate behind [`Store::wall_clock_ms`], unless that is the only clock.
    fn server_clock(&self) -> Option<&super::server_clock::ServerClock>;

    /// Watches the records that [`StoreWatcher::next_command`] asks for, and reports their changes
    /// to [`StoreWatcher::on_change`]. Runs until the future is dropped.
    fn watch(&self, watcher: &impl StoreWatcher) -> impl Future<Output = ()> + Send;

    /// Lists one page of records: the first one, or the one at a cursor from
    /// [`RecordPage::next_cursor`]. The cursor may come from another process, and the records of
    /// earlier pages may have been deleted since.
    fn list(
        &self,
        cursor: Option<String>,
    ) -> impl Future<Output = Result<RecordPage, BackendError>> + Send;

    /// Like [`Self::list`], for a caller that has only the time of one call. It takes at most two
    /// round trips, and returns at most [`Self::MAX_CONCURRENT_READS`] records, so that a third
    /// round trip can read a heartbeat for each.
    fn list_quickly(
        &self,
        cursor: Option<String>,
    ) -> impl Future<Output = Result<RecordPage, BackendError>> + Send {
        self.list(cursor)
    }

    /// Returns whether the server can delete records safely. If not, nothing is swept.
    fn may_delete(&self) -> impl Future<Output = Result<bool, BackendError>> + Send {
        std::future::ready(Ok(true))
    }

    /// Raises the floor to `floor`, and then deletes each of the records that still has the given
    /// version.
    fn delete(
        &self,
        records: Vec<(RecordName, RecordVersion)>,
        floor: u64,
    ) -> impl Future<Output = Result<(), BackendError>> + Send;

    /// Returns how long the record of a free key must go unwritten before a sweep may delete it.
    fn unused_after(&self) -> Duration {
        Duration::from_mins(2)
    }

    /// See [`pawl_lock::Backend::safety_class`].
    fn safety_class(&self) -> SafetyClass {
        Self::PROFILE.class
    }

    /// Checks the server's health and configuration. See [`pawl_lock::Backend::check`].
    fn check(&self) -> impl Future<Output = Result<Vec<Finding>, BackendError>> + Send {
        std::future::ready(Ok(Vec::new()))
    }

    /// Closes the connections, unless they close by themselves when idle. The future of
    /// [`Store::watch`] is dropped, and started again with the next call.
    fn disconnect(&self) {}

    /// Passes the policy's default and maximum ttl to the store. See
    /// [`pawl_lock::Backend::set_ttls`].
    fn set_ttls(&self, ttl: Ttl, max_ttl: Ttl) {
        let _ = (ttl, max_ttl);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::scope::tricky_key_pairs;

    /// Two versions with different names for a record would both grant its key.
    #[test]
    fn short_names_never_change() {
        let scope = Scope::with_prefix("s").unwrap();
        let lock = RecordName::Lock(Key::try_new("Report/daily").unwrap());
        let names = [
            lock,
            RecordName::Heartbeat(17),
            RecordName::Sweep,
            RecordName::Floor,
        ];

        assert_eq!(
            names.map(|name| name.short_name(&scope)),
            [
                "report-daily-a42437017def1a3f2a8a",
                "heartbeat.17",
                "sweep",
                "floor"
            ]
        );
    }

    proptest! {
        #[test]
        fn short_names_differ_and_are_parts_of_a_host_name((one, other) in tricky_key_pairs()) {
            let scope = Scope::with_prefix("s").unwrap();
            let mut record = LockRecord::default();
            record.key = one.to_string();
            let one = RecordName::Lock(one);
            let other = RecordName::Lock(other).short_name(&scope);
            let short = one.short_name(&scope);

            // A policy's name follows the same rules as that of a Lease.
            prop_assert!(pawl_lock::PolicyName::try_new(&short).is_ok(), "{short}");
            prop_assert_eq!(RecordName::from_short_name(&scope, &short, &record.encode()), Some(one));
            prop_assert_eq!(RecordName::from_short_name(&scope, &other, &record.encode()), None);
        }
    }
}

//! A server that keeps records.

use std::{future::Future, time::Duration};

use pawl_lock::{
    BackendError, Instant, Key, Ttl,
    backend::{BackendProfile, Finding},
    record::{FenceRecord, LockRecord, RecordCodec as _, RecordVersion, heartbeat::HeartbeatId},
};
use sha2::{Digest as _, Sha256};

use crate::Scope;

pub mod bucket;
pub mod etcd;
pub mod kubernetes;
pub mod memory;
pub mod zookeeper;

/// The default of [`Store::pace`].
pub(super) const PACE: Duration = Duration::from_millis(125);

/// The name of a record within its scope.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum RecordName {
    /// The holders and waiters of a key.
    Lock(Key),
    /// The highest token that was presented for a key.
    Fence(Key),
    /// The heartbeat of a process.
    Heartbeat(HeartbeatId),
    /// The last deletion of unused records.
    Sweep,
    /// The highest token of deleted records, where the server cannot compare it with each write.
    Floor,
}

impl RecordName {
    /// A name that every server accepts: at most 67 bytes of `[a-z0-9.-]`, such as `report-daily-<hash>`.
    ///
    /// It does not identify the key. The record contains the key, so two keys with one hash are refused, not shared.
    pub(crate) fn short(&self, scope: &Scope) -> String {
        let of_key = |key: &Key| {
            let words = key
                .as_str()
                .split(|char: char| !char.is_ascii_alphanumeric());
            let words: Vec<_> = words.filter(|word| !word.is_empty()).collect();
            let mut shown = words.join("-").to_ascii_lowercase();
            shown.truncate(40);
            let name = format!("{}-{}", shown.trim_end_matches('-'), hash(&scope.name(key)));
            name.trim_start_matches('-').to_owned()
        };
        match self {
            Self::Lock(key) => of_key(key),
            Self::Fence(key) => format!("fence.{}", of_key(key)),
            Self::Heartbeat(id) => format!("heartbeat.{id}"),
            Self::Sweep => "sweep".to_owned(),
            Self::Floor => "floor".to_owned(),
        }
    }

    /// The lock, fence or heartbeat with this [short](Self::short) name and this value.
    pub(crate) fn of_short(scope: &Scope, short: &str, value: &[u8]) -> Option<Self> {
        let name = match short.split_once('.') {
            Some(("heartbeat", id)) => Self::Heartbeat(id.parse().ok()?),
            Some(_) => Self::Fence(Key::try_new(&FenceRecord::parse(value).ok()?.key).ok()?),
            None => Self::Lock(Key::try_new(&LockRecord::parse(value).ok()?.key).ok()?),
        };
        (name.short(scope) == short).then_some(name)
    }
}

/// 80 bits of the SHA-256 of a text, in hexadecimal digits.
pub(crate) fn hash(text: &str) -> String {
    let digest = Sha256::digest(text.as_bytes());
    let bits = digest[..10]
        .iter()
        .fold(0, |bits, byte| bits << 8 | u128::from(*byte));
    format!("{bits:020x}")
}

/// A part of the records of a scope.
#[derive(Default, Debug)]
pub struct RecordPage {
    pub(crate) records: Vec<(RecordName, StoredRecord)>,
    /// Where the next page begins, in the store's own notation; `None` after the last one.
    pub(crate) next: Option<String>,
}

/// A record as the server has it.
#[derive(Clone, Debug)]
pub struct StoredRecord {
    pub(crate) value: Vec<u8>,
    pub(crate) version: RecordVersion,
    /// For how long it has been unchanged at least, by the server's clock. Zero if the server has no clock to rely on.
    pub(crate) age: Duration,
}

impl StoredRecord {
    /// A record of a server without a clock to rely on.
    pub(crate) const fn new(value: Vec<u8>, version: RecordVersion) -> Self {
        Self {
            value,
            version,
            age: Duration::ZERO,
        }
    }
}

/// A write that takes effect only if the record still has its version.
#[derive(Debug)]
pub struct ConditionalWrite<'a> {
    pub(crate) name: &'a RecordName,
    pub(crate) value: Vec<u8>,
    /// `None` if the record must not exist.
    pub(crate) version: Option<&'a RecordVersion>,
    /// The value of [`Store::floor`] when the write was decided.
    pub(crate) floor: u64,
    /// Whether a hold is granted or extended by it.
    pub(crate) is_grant: bool,
    /// The record, if it is that of a lock.
    pub(crate) lock: Option<&'a LockRecord>,
}

impl<'a> ConditionalWrite<'a> {
    /// The write of a record that is not that of a lock, and extends no hold.
    pub(super) const fn of(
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

/// The outcome of a write that was answered.
#[derive(Debug)]
pub enum WriteResult {
    /// It took effect.
    Done(RecordVersion),
    /// The record has another version, this one, or is gone.
    Found(Option<StoredRecord>),
    /// The record has another version, or the floor has risen.
    Changed,
}

/// A change of the watched records.
#[derive(Debug)]
pub enum WatchCommand {
    /// Report the changes of this record after this version. Without one, read the record first and report it.
    Begin(RecordName, Option<RecordVersion>),
    /// Report no more changes of it.
    End(RecordName),
}

/// The consumer of [`Store::watch`]. It chooses the records to watch, and receives their changes.
pub trait Watcher: Sync {
    /// Waits for the next watch to start or stop. Cancel safe.
    fn next_watch(&self) -> impl Future<Output = WatchCommand> + Send;

    /// Reports a record's new value, or `None` if it was deleted. `wall` is [`Store::wall_clock_ms`].
    fn changed(&self, name: &RecordName, stored: Option<StoredRecord>, wall: i64);

    /// Reports that all watches ended and changes may have been missed. They are requested again.
    fn forget(&self);

    /// Reports that a change may have been missed, although the watches continue.
    fn resync(&self);

    /// This process's heartbeats that are being renewed at `now`, each with its ttl.
    fn own_heartbeats(&self, now: Instant) -> Vec<(HeartbeatId, Duration)>;
}

/// A server with small records.
///
/// # Rules
/// * [`Store::read`] is linearizable.
/// * A write that was not answered may take effect later, but never on another version. A version never returns within an hour, also if
///   the record was deleted. If the server reuses versions after a restore, the store ties each
///   version to the connection that read it, where it has one.
/// * A write is sent once. A second copy would find the effect of the first, and take it for that of another process.
/// * Errors say whether the call may have taken effect.
pub trait Store: Send + Sync + 'static {
    /// The backend's properties.
    const PROFILE: BackendProfile;
    /// Whether the records are in this process. Then each renewal writes the record of its key, instead of a heartbeat, and all changes are
    /// reported without a watch.
    const IS_LOCAL: bool = false;
    /// Whether a record that is not known is read before it is written, because a refused write is expensive.
    const READS_FIRST: bool = false;
    /// How many calls for keys are under way at once. Beats do not count, so that they wait for none of them.
    const MAX_CALLS: usize = 1 << 20;

    /// The pause between two writes of places that a record should have, however many wait.
    fn pace(&self) -> Duration {
        PACE
    }

    /// Waits until the server should get a call that no hold depends on.
    fn admit(&self) -> impl Future<Output = Result<(), BackendError>> + Send {
        std::future::ready(Ok(()))
    }

    /// Notes a hold with this ttl, which must survive a silent connection.
    fn note_ttl(&self, ttl: Duration) {
        let _ = ttl;
    }

    /// Whether a watch reports each change of this record, or else its own end by [`Watcher::forget`]. Otherwise the record of a hold
    /// is read now and then.
    fn misses_no_change(&self, name: &RecordName) -> bool {
        let _ = name;
        false
    }

    /// The command with which an administrator removes a record.
    fn removal(&self, name: &RecordName) -> String;

    /// Reads a record; `None` if it does not exist.
    fn read(
        &self,
        name: &RecordName,
    ) -> impl Future<Output = Result<Option<StoredRecord>, BackendError>> + Send;

    /// Writes a record.
    fn write(
        &self,
        put: ConditionalWrite<'_>,
    ) -> impl Future<Output = Result<WriteResult, BackendError>> + Send;

    /// The highest token of deleted records. A write that was decided on a lower one has no effect, or the store
    /// deletes only what every process knows of ([`super::floor`]).
    fn floor(&self) -> impl Future<Output = Result<u64, BackendError>> + Send;

    /// The [server's wall clock](super::server_clock) in milliseconds since 1970. It is known once
    /// [`Store::floor`] or any request has succeeded.
    fn wall_clock_ms(&self) -> i64;

    /// Reports the changes of the records that [`Watcher::next_watch`] names to [`Watcher::changed`]. Ends only when it is dropped.
    fn watch(&self, watcher: &impl Watcher) -> impl Future<Output = ()> + Send;

    /// Reads the first page of the records, or the one that [`RecordPage::next`] names.
    fn list(
        &self,
        from: Option<String>,
    ) -> impl Future<Output = Result<RecordPage, BackendError>> + Send;

    /// Raises the floor to `floor`, and then deletes the records that still have these versions.
    fn delete(
        &self,
        records: Vec<(RecordName, RecordVersion)>,
        floor: u64,
    ) -> impl Future<Output = Result<(), BackendError>> + Send;

    /// How long the record of a free key stays at least.
    fn unused_after(&self) -> Duration {
        Duration::from_mins(2)
    }

    /// See [`pawl_lock::Backend::check`].
    fn check(&self) -> impl Future<Output = Result<Vec<Finding>, BackendError>> + Send {
        std::future::ready(Ok(Vec::new()))
    }

    /// Closes the connections, unless they close by themselves without calls. [`Store::watch`] is dropped until the next call.
    fn disconnect(&self) {}

    /// See [`pawl_lock::Backend::set_ttls`].
    fn set_ttls(&self, ttl: Ttl, max_ttl: Ttl) {
        let _ = (ttl, max_ttl);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::scope::odd_keys;

    proptest! {
        #[test]
        fn short_names_differ_and_are_parts_of_a_host_name((one, other) in odd_keys()) {
            let scope = Scope::with_prefix("s").unwrap();
            let mut record = LockRecord::default();
            record.key = one.to_string();
            let (one, other) = (RecordName::Lock(one), RecordName::Lock(other).short(&scope));
            let short = one.short(&scope);
            prop_assert!(pawl_crds::is_policy_name(&short), "{short}");
            prop_assert_eq!(RecordName::of_short(&scope, &short, &record.encode()), Some(one));
            prop_assert_eq!(RecordName::of_short(&scope, &other, &record.encode()), None);
        }
    }
}

//! The `etcd` backend, which stores records in etcd 3.4 or newer.
//!
//! * **Each record is one etcd key** ([`keys`]). Its version combines the revision that last wrote
//!   the key with the [`EtcdSession`] that read it, because a restored cluster reuses revisions.
//! * **Each write is one transaction.** The transaction also compares the scope's base key
//!   ([`scope_state`]), which changes before unused records are deleted.
//! * **A restore starts a recovery pause**, in which nothing is granted for the policy's maximum
//!   ttl ([`restore`], [`scope_state`]).
//! * **Fencing tokens** are never lower than the server's wall clock.
//!
//! # What this backend must not do
//! * Attach a lock to an etcd lease. In some versions of etcd, a stuck leader expires leases early.
//! * Base a write on state that was read from a different cluster.
//! * Connect before its first call.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use pawl_lock::{
    BackendError, Ttl,
    backend::{BackendProfile, CallOutcome, ErrorCategory, Finding},
    record::RecordVersion,
};
use tokio::time::timeout;

use super::{ConditionalWrite, RecordName, RecordPage, Store, StoredRecord, WriteResult};
pub use crate::Login;
use crate::cas::{CasBackend, server_clock::ServerClock, store::Watcher, unreadable};
use base::Base;
pub use config::EtcdConfig;
use connection::{Cluster, Connections, Link};
use dial::Endpoint;
use proto::{
    Compare, CompareResult, CompareTarget, DeleteRequest, Header, KeyValue, LeaseGrantRequest,
    LeaseResponse, Op, OpResponse, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest,
    TxnResponse,
};
use reads::Reads;
use session::Session;
use trust::Trust;

mod base;
mod check;
mod config;
mod connection;
mod dial;
mod errors;
mod name;
mod proto;
mod reads;
mod session;
mod trust;
mod watch;

/// The maximum number of attempts to initialize the scope's state on a new connection. An attempt
/// fails if another sidecar writes the base key at the same time.
const MAX_TRIES: u32 = 40;
/// The maximum number of records in one page of a listing.
const PAGE: i64 = 500;
/// The maximum number of records that one transaction deletes. By default, etcd accepts 128
/// operations per transaction.
const BATCH: usize = 100;

const TXN: &str = "/etcdserverpb.KV/Txn";
const RANGE: &str = "/etcdserverpb.KV/Range";

/// A backend that stores its locks in one etcd cluster.
pub type Etcd = CasBackend<EtcdStore>;

/// Stores the records of one scope in an etcd cluster.
pub struct EtcdStore {
    config: EtcdConfig,
    connections: Connections,
    reads: Reads,
    trust: Trust,
    /// The policy's maximum ttl, in milliseconds.
    max_ttl: AtomicU32,
    /// The scope's state as it was last read.
    base: Mutex<Base>,
    /// The connection on which the current session was initialized, and that session's number.
    greeted: tokio::sync::Mutex<(Weak<Link>, u64)>,
}

impl Etcd {
    /// Creates the backend. It does not connect until its first call.
    ///
    /// # Errors
    /// Returns the first endpoint that is not an `http://` or `https://` URL.
    pub fn open(config: EtcdConfig) -> Result<Self, String> {
        let endpoints = Endpoint::parse_all(&config.endpoints)?;
        let clock = config.clock.clone();

        let store = EtcdStore {
            connections: Connections::to(
                Cluster {
                    config: config.clone(),
                    endpoints,
                    server_clock: ServerClock::new(clock.clone()),
                },
                Arc::default(),
            ),
            reads: Reads::new(),
            trust: Trust::default(),
            max_ttl: AtomicU32::new(config.max_ttl.as_millis()),
            base: Mutex::new(Base::new(&config.scope)),
            greeted: tokio::sync::Mutex::default(),
            config,
        };

        Ok(Self::new(store, clock))
    }
}

impl EtcdStore {
    /// Returns the current session, or starts a new one.
    ///
    /// A new connection is not used until the scope's state has been read on it, because the
    /// cluster may have been restored in the meantime. If a member fails to serve that read, its
    /// connection is discarded and the next member is tried.
    async fn session(&self) -> Result<Session, BackendError> {
        let mut last_failure = None;
        for _ in 0..=self.config.endpoints.len() {
            let connection = self.connections.connection().await?;
            let (session_connection, session_number) = &mut *self.greeted.lock().await;
            if std::ptr::eq(session_connection.as_ptr(), Arc::as_ptr(&connection))
                && !self.trust.has_news()
            {
                return Ok(Session::new(connection, *session_number));
            }
            if !connection.is_in_use() {
                continue;
            }

            let result = timeout(self.connections.step(), self.greet(&connection)).await;
            let error = match result.unwrap_or_else(|_| Err(errors::silent(&connection.name()))) {
                Ok(()) => {
                    *session_connection = Arc::downgrade(&connection);
                    *session_number += 1;
                    return Ok(Session::new(connection, *session_number));
                }
                Err(error) => error,
            };

            // Another member is worth trying only if this one is unreachable or unavailable.
            if !matches!(
                error.category(),
                ErrorCategory::Connection | ErrorCategory::Timeout | ErrorCategory::Unavailable
            ) {
                return Err(error);
            }
            connection.discard();
            last_failure = Some((connection, error));
        }

        let Some((connection, error)) = last_failure else {
            return Err(errors::silent("all endpoints"));
        };
        self.connections.failed(&connection, &error);
        Err(error)
    }

    /// Reads the scope's state, which also proves that the member has a leader and that the user
    /// has access. Writes the base key if it is missing, and starts a recovery pause if the cluster
    /// was restored.
    async fn greet(&self, connection: &Arc<Link>) -> Result<(), BackendError> {
        for _ in 0..MAX_TRIES {
            let min_revision = self.trust.revision();
            let (header, state) = self.read_base(connection).await?;
            // A restore that this check detects is remembered, and is published below.
            let _ = self.trusted(Some(header), min_revision);
            if state.is_of_another(header.cluster_id) {
                let until = self.config.clock.now().saturating_add(self.longest_ttl());
                self.trust.close(until);
            }

            let is_restored = self.trust.has_news();
            if state.is_of(header.cluster_id) && !is_restored {
                return Ok(());
            }

            self.refuse_old_keys(connection).await?;
            let mut writes = vec![state.put(header.cluster_id, 0)];
            if is_restored {
                let ttl = self.longest_ttl();
                writes.push(state.put_quiet(ttl, self.lease(connection, ttl).await?));
            }
            let compare = vec![at(state.key(), state.revision)];
            let request = transaction(compare, writes, Vec::new());
            match self.connections.call_on(connection, TXN, request).await {
                Ok(TxnResponse { succeeded, .. }) if succeeded => self.trust.is_told(),
                Ok(_) => {}
                // Reads and the health check still work while etcd is out of space.
                Err(error) if error.category() == ErrorCategory::Full => return Ok(()),
                Err(error) => return Err(error),
            }
        }

        let message = "too many sidecars write the keys of the scope at once";
        Err(BackendError::new(
            ErrorCategory::Unavailable,
            CallOutcome::NotApplied,
            message,
        ))
    }

    /// Fails if the scope has locks in the legacy key format, because lock records would not
    /// exclude their holders.
    async fn refuse_old_keys(&self, connection: &Link) -> Result<(), BackendError> {
        let prefix = format!("pawl/{}|", self.config.scope);
        let request = RangeRequest {
            limit: 1,
            ..RangeRequest::of(name::range(prefix.clone()))
        };
        let response: RangeResponse = self.connections.call_on(connection, RANGE, request).await?;
        if response.kvs.is_empty() {
            return Ok(());
        }

        let message = format!(
            "etcd has locks of this policy in an earlier format; stop the sidecars that use them, then remove them: etcdctl del --prefix '{prefix}'"
        );
        Err(BackendError::not_applied(ErrorCategory::Config, message)
            .with_reason("VersionUnsupported"))
    }

    /// Creates an etcd lease that lasts at least `ttl` from when the server receives the request,
    /// and returns its id.
    async fn lease(&self, connection: &Arc<Link>, ttl: Duration) -> Result<i64, BackendError> {
        let request = LeaseGrantRequest {
            ttl: i64::try_from(ttl.as_secs() + 1).unwrap_or(i64::MAX),
        };
        let method = "/etcdserverpb.Lease/LeaseGrant";
        let response: LeaseResponse = self
            .connections
            .call_on(connection, method, request)
            .await?;
        Ok(response.id)
    }

    /// Reads the scope's state from the cluster, and updates the cached copy.
    async fn read_base(&self, connection: &Arc<Link>) -> Result<(Header, Base), BackendError> {
        let request = self.base.lock().read();
        let response: RangeResponse = self.connections.call_on(connection, RANGE, request).await?;
        Ok((
            response.header.unwrap_or_default(),
            self.note_base(response.kvs)?,
        ))
    }

    /// Replaces the cached state of the scope with the one in `kvs`, and returns it.
    fn note_base(&self, kvs: Vec<KeyValue>) -> Result<Base, BackendError> {
        let mut state = self.base.lock();
        *state = state
            .of(kvs)
            .map_err(|error| unreadable(self, &RecordName::Floor, &error.into()))?;
        Ok(state.clone())
    }

    fn longest_ttl(&self) -> Duration {
        Duration::from_millis(self.max_ttl.load(Ordering::Relaxed).into())
    }

    /// Checks a response's header for signs of a restore, and returns its revision. See
    /// [`RestoreDetector::check_response`].
    fn trusted(&self, header: Option<Header>, min_revision: i64) -> Result<i64, BackendError> {
        let now = self.config.clock.now();
        self.trust
            .check(header, min_revision, now, self.longest_ttl())
    }

    /// Runs a transaction, and returns the cluster's revision after it along with the response.
    async fn transact(
        &self,
        connection: &Arc<Link>,
        request: TxnRequest,
    ) -> Result<(i64, TxnResponse), BackendError> {
        let min_revision = self.trust.revision();
        let response: TxnResponse = self.connections.call_on(connection, TXN, request).await?;
        Ok((self.trusted(response.header, min_revision)?, response))
    }

    /// Performs a linearizable read of a range.
    async fn range(
        &self,
        connection: &Arc<Link>,
        request: RangeRequest,
    ) -> Result<RangeResponse, BackendError> {
        let min_revision = self.trust.revision();
        let (header, response) = self
            .reads
            .read(&self.connections, connection, request)
            .await?;
        self.trusted(header, min_revision)?;
        Ok(response)
    }

    /// Fails during a recovery pause, because holders that the restore forgot may still be active.
    fn may_grant(&self, state: &Base) -> Result<(), BackendError> {
        self.trust.may_grant(self.config.clock.now())?;
        if state.is_quiet() {
            return Err(trust::restored(self.longest_ttl()));
        }
        Ok(())
    }
}

impl Store for EtcdStore {
    const PROFILE: BackendProfile = BackendProfile::ETCD;

    fn note_ttl(&self, ttl: Duration) {
        self.connections.note(ttl);
    }

    fn removal(&self, name: &RecordName) -> String {
        let key = name::stored(&self.config.scope, name);
        let key = String::from_utf8_lossy(&key).replace('\'', r"'\''");
        format!("etcdctl del '{key}'")
    }

    async fn read(&self, name: &RecordName) -> Result<Option<StoredRecord>, BackendError> {
        let session = self.session().await?;
        let key = name::stored(&self.config.scope, name);

        let result = self
            .range(&session.link, RangeRequest::of((key, Vec::new())))
            .await;
        let response = result.map_err(|error| error.with_outcome(CallOutcome::NotApplied))?;

        Ok(response.kvs.into_iter().next().map(|kv| session.stored(kv)))
    }

    async fn write(&self, write: ConditionalWrite<'_>) -> Result<WriteResult, BackendError> {
        let session = self.session().await?;
        let mut state = self.base.lock().clone();

        if write.is_grant {
            if state.is_quiet() {
                // The recovery pause may have ended since the state was cached.
                (_, state) = self.read_base(&session.link).await?;
            }
            self.may_grant(&state)?;
        }

        if state.floor() != write.floor {
            return Ok(WriteResult::Changed);
        }

        // A key that does not exist has revision 0.
        let expected_revision = write
            .version
            .map_or(Some(0), |version| session.revision(version));
        let Some(expected_revision) = expected_revision else {
            return Ok(WriteResult::Changed);
        };

        let key = name::stored(&self.config.scope, write.name);
        let mut compare = vec![
            at(key.clone(), expected_revision),
            at(state.key(), state.revision),
        ];
        if write.is_grant {
            // No marker of a recovery pause may exist.
            let (key, range_end) = state.quiet_range();
            compare.push(written_at(key, range_end, 0));
        }

        let put = Op::Put(PutRequest {
            key: key.clone(),
            value: write.value,
            lease: 0,
        });
        let read_record = RangeRequest::of((key.clone(), Vec::new()));
        let on_conflict = vec![Op::Range(read_record), Op::Range(state.read())];
        let request = transaction(compare, vec![put], on_conflict);

        let (revision, mut response) = self.transact(&session.link, request).await?;
        if response.succeeded {
            return Ok(WriteResult::Done(session.version(revision)));
        }

        // A comparison failed. The last response has the scope's state, and the one before it has
        // the record.
        if let Some(kvs) = read_by(response.responses.pop()) {
            self.note_base(kvs)?;
        }
        Ok(match read_by(response.responses.pop()) {
            Some(kvs) => WriteResult::Found(kvs.into_iter().next().map(|kv| session.stored(kv))),
            None => WriteResult::Changed,
        })
    }

    async fn floor(&self) -> Result<u64, BackendError> {
        self.session().await?;
        Ok(self.base.lock().floor())
    }

    fn wall_clock_ms(&self) -> i64 {
        self.connections.dial().server_clock.unix_millis()
    }

    async fn watch(&self, watcher: &impl Watcher) {
        self.keep_watching(watcher).await;
    }

    async fn list(&self, from: Option<String>) -> Result<RecordPage, BackendError> {
        let after = from.and_then(|from| name::parse(&self.config.scope, from.as_bytes()));
        let session = self.session().await?;

        // A page comes from the first range that still has records.
        for range in name::ranges_after(&self.config.scope, after.as_ref()) {
            let request = RangeRequest {
                limit: PAGE,
                ..RangeRequest::of(range)
            };
            let response = self.range(&session.link, request).await?;

            let records = response.kvs.into_iter().filter_map(|kv| {
                let name = name::parse(&self.config.scope, &kv.key)?;
                Some((name, session.stored(kv)))
            });
            let records: Vec<_> = records.collect();
            if let Some((last, _)) = records.last() {
                let next = String::from_utf8(name::stored(&self.config.scope, last)).ok();
                return Ok(RecordPage { records, next });
            }
        }

        Ok(RecordPage::default())
    }

    async fn delete(
        &self,
        records: Vec<(RecordName, RecordVersion)>,
        floor: u64,
    ) -> Result<(), BackendError> {
        let session = self.session().await?;
        let (header, state) = self.read_base(&session.link).await?;

        if floor > state.floor() {
            let compare = vec![at(state.key(), state.revision)];
            let raise_floor = transaction(
                compare,
                vec![state.put(header.cluster_id, floor)],
                Vec::new(),
            );
            if !self.transact(&session.link, raise_floor).await?.1.succeeded {
                // Another sidecar changed the base key first, so the floor was not raised.
                return Ok(());
            }
        }

        for batch in records.chunks(BATCH) {
            let keys = batch.iter().filter_map(|(name, version)| {
                let key = name::stored(&self.config.scope, name);
                Some((key, session.revision(version)?))
            });
            let compare = keys.clone().map(|(key, revision)| at(key, revision));
            let deletions = keys.map(|(key, _)| deletion(key));
            let delete = transaction(compare.collect(), deletions.collect(), Vec::new());
            self.transact(&session.link, delete).await?;
        }
        Ok(())
    }

    fn unused_after(&self) -> Duration {
        self.config.unused_after
    }

    async fn check(&self) -> Result<Vec<Finding>, BackendError> {
        self.findings().await
    }

    fn disconnect(&self) {
        self.connections.disconnect();
    }

    fn set_ttls(&self, _: Ttl, max_ttl: Ttl) {
        self.max_ttl.store(max_ttl.as_millis(), Ordering::Relaxed);
    }
}

/// Builds a transaction that runs `on_success` if all comparisons hold, and `on_failure` otherwise.
fn transaction(compare: Vec<Compare>, on_success: Vec<Op>, on_failure: Vec<Op>) -> TxnRequest {
    let wrap = |ops: Vec<Op>| {
        ops.into_iter()
            .map(|op| RequestOp { request: Some(op) })
            .collect()
    };

    TxnRequest {
        compare,
        success: wrap(on_success),
        failure: wrap(on_failure),
    }
}

fn deletion(key: Vec<u8>) -> Op {
    let range_end = Vec::new();
    Op::Delete(DeleteRequest { key, range_end })
}

/// Builds the condition that `key` was last written at `revision`. Revision 0 means that the key
/// does not exist.
fn at(key: Vec<u8>, revision: i64) -> Compare {
    written_at(key, Vec::new(), revision)
}

/// Builds the condition that every key in a range was last written at `revision`.
fn written_at(key: Vec<u8>, range_end: Vec<u8>, revision: i64) -> Compare {
    Compare {
        relation: CompareResult::Equal as i32,
        target: CompareTarget::Mod as i32,
        key,
        operand: Some(proto::Operand::ModRevision(revision)),
        range_end,
    }
}

/// Returns the key-value pairs that an operation of a transaction read, or `None` if it was not a
/// read.
fn read_by(op: Option<proto::ResponseOp>) -> Option<Vec<KeyValue>> {
    match op?.response? {
        OpResponse::Range(range) => Some(range.kvs),
        OpResponse::Put(_) | OpResponse::Delete(_) => None,
    }
}

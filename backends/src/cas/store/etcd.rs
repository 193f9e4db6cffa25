//! The backend `etcd`: records in etcd 3.4 or newer.
//!
//! * **One key a record** ([`name`]). Its version is the revision that last wrote it, and the
//!   [`Session`] that read it: a restored cluster uses revisions again.
//! * **One transaction a write.** It also compares the scope's own key ([`base`]), which changes before unused records are deleted.
//! * **A restored cluster** grants nothing for the longest ttl ([`trust`], [`base`]).
//! * **Tokens** are not below the server's wall clock.
//!
//! # What it must not do
//! Use a lease for a lock: a stuck leader of some versions ends them early. Write on a state that another cluster answered. Connect
//! before it is asked for something.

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
    Compare, DeleteRequest, Done, Header, KeyValue, LeaseGrantRequest, LeaseResponse, Op,
    PutRequest, RangeRequest, RangeResponse, Relation, RequestOp, Target, TxnRequest, TxnResponse,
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

/// How often the scope's own keys are read and written on a new connection, while others write them.
const MAX_TRIES: u32 = 40;
/// How many records a page of a list has.
const PAGE: i64 = 500;
/// How many records one transaction deletes. etcd accepts 128 operations by default.
const BATCH: usize = 100;

const TXN: &str = "/etcdserverpb.KV/Txn";
const RANGE: &str = "/etcdserverpb.KV/Range";

/// A backend on one etcd cluster.
pub type Etcd = CasBackend<EtcdStore>;

/// The records of one scope in an etcd cluster.
pub struct EtcdStore {
    config: EtcdConfig,
    connections: Connections,
    reads: Reads,
    trust: Trust,
    /// The longest ttl of the policy, in milliseconds.
    max_ttl: AtomicU32,
    /// The scope's own keys, as they were last seen.
    base: Mutex<Base>,
    /// The connection that they were read on, and the number of its session.
    greeted: tokio::sync::Mutex<(Weak<Link>, u64)>,
}

impl Etcd {
    /// A backend that connects at its first call.
    ///
    /// # Errors
    /// The endpoint that is no URL with `http://` or `https://`.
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
    /// The current session. A new connection is used after the scope's own keys were read on it,
    /// because the server may have been restored meanwhile. A member that does not answer that is
    /// left for the next one.
    async fn session(&self) -> Result<Session, BackendError> {
        let mut last = None;
        for _ in 0..=self.config.endpoints.len() {
            let link = self.connections.connection().await?;
            let (greeted, number) = &mut *self.greeted.lock().await;
            if std::ptr::eq(greeted.as_ptr(), Arc::as_ptr(&link)) && !self.trust.has_news() {
                return Ok(Session::new(link, *number));
            }
            if !link.is_in_use() {
                continue;
            }
            let answer = timeout(self.connections.step(), self.greet(&link)).await;
            let error = match answer.unwrap_or_else(|_| Err(errors::silent(&link.name()))) {
                Ok(()) => {
                    *greeted = Arc::downgrade(&link);
                    *number += 1;
                    return Ok(Session::new(link, *number));
                }
                Err(error) => error,
            };
            if !matches!(
                error.category(),
                ErrorCategory::Connection | ErrorCategory::Timeout | ErrorCategory::Unavailable
            ) {
                return Err(error);
            }
            link.discard();
            last = Some((link, error));
        }
        let Some((link, error)) = last else {
            return Err(errors::silent("all endpoints"));
        };
        self.connections.failed(&link, &error);
        Err(error)
    }

    /// Reads the scope's own keys, which needs a leader and the permission, and writes them if they are missing or if the
    /// cluster was restored.
    async fn greet(&self, link: &Arc<Link>) -> Result<(), BackendError> {
        for _ in 0..MAX_TRIES {
            let floor = self.trust.revision();
            let (header, base) = self.read_base(link).await?;
            let _ = self.trusted(Some(header), floor);
            if base.is_of_another(header.cluster_id) {
                let until = self.config.clock.now().saturating_add(self.longest_ttl());
                self.trust.close(until);
            }
            let is_restored = self.trust.has_news();
            if base.is_of(header.cluster_id) && !is_restored {
                return Ok(());
            }
            self.refuse_old_keys(link).await?;
            let mut writes = vec![base.put(header.cluster_id, 0)];
            if is_restored {
                let ttl = self.longest_ttl();
                writes.push(base.put_quiet(ttl, self.lease(link, ttl).await?));
            }
            let compare = vec![at(base.key(), base.revision)];
            let put = transaction(compare, writes, Vec::new());
            match self.connections.call_on(link, TXN, put).await {
                Ok(TxnResponse { succeeded, .. }) if succeeded => self.trust.is_told(),
                Ok(_) => {}
                // Reads and the check need no space.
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

    /// An error if the scope has keys from before the lock record. Their holders would not be excluded.
    async fn refuse_old_keys(&self, link: &Link) -> Result<(), BackendError> {
        let prefix = format!("pawl/{}|", self.config.scope);
        let read = RangeRequest {
            limit: 1,
            ..RangeRequest::of(name::range(prefix.clone()))
        };
        let found: RangeResponse = self.connections.call_on(link, RANGE, read).await?;
        if found.kvs.is_empty() {
            return Ok(());
        }
        let message = format!(
            "etcd has locks of this policy in an earlier format; stop the sidecars that use them, then remove them: etcdctl del --prefix '{prefix}'"
        );
        Err(BackendError::not_applied(ErrorCategory::Config, message)
            .with_reason("VersionUnsupported"))
    }

    /// A lease that ends `ttl` after the server received the request.
    async fn lease(&self, link: &Arc<Link>, ttl: Duration) -> Result<i64, BackendError> {
        let request = LeaseGrantRequest {
            ttl: i64::try_from(ttl.as_secs() + 1).unwrap_or(i64::MAX),
        };
        let method = "/etcdserverpb.Lease/LeaseGrant";
        let answer: LeaseResponse = self.connections.call_on(link, method, request).await?;
        Ok(answer.id)
    }

    async fn read_base(&self, link: &Arc<Link>) -> Result<(Header, Base), BackendError> {
        let read = self.base.lock().read();
        let answer: RangeResponse = self.connections.call_on(link, RANGE, read).await?;
        Ok((
            answer.header.unwrap_or_default(),
            self.note_base(answer.kvs)?,
        ))
    }

    fn note_base(&self, kvs: Vec<KeyValue>) -> Result<Base, BackendError> {
        let mut base = self.base.lock();
        *base = base
            .of(kvs)
            .map_err(|why| unreadable(self, &RecordName::Floor, &why.into()))?;
        Ok(base.clone())
    }

    fn longest_ttl(&self) -> Duration {
        Duration::from_millis(self.max_ttl.load(Ordering::Relaxed).into())
    }

    fn trusted(&self, header: Option<Header>, floor: i64) -> Result<i64, BackendError> {
        let now = self.config.clock.now();
        self.trust.check(header, floor, now, self.longest_ttl())
    }

    async fn transact(
        &self,
        link: &Arc<Link>,
        request: TxnRequest,
    ) -> Result<(i64, TxnResponse), BackendError> {
        let floor = self.trust.revision();
        let answer: TxnResponse = self.connections.call_on(link, TXN, request).await?;
        Ok((self.trusted(answer.header, floor)?, answer))
    }

    /// Reads a range. Linearizable.
    async fn range(
        &self,
        link: &Arc<Link>,
        read: RangeRequest,
    ) -> Result<RangeResponse, BackendError> {
        let floor = self.trust.revision();
        let (header, answer) = self.reads.read(&self.connections, link, read).await?;
        self.trusted(header, floor)?;
        Ok(answer)
    }

    /// An error while the cluster may lack holds that were granted before it was restored.
    fn may_grant(&self, base: &Base) -> Result<(), BackendError> {
        self.trust.may_grant(self.config.clock.now())?;
        if base.is_quiet() {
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
        let answer = self
            .range(&session.link, RangeRequest::of((key, Vec::new())))
            .await;
        let answer = answer.map_err(|error| error.with_outcome(CallOutcome::NotApplied))?;
        Ok(answer.kvs.into_iter().next().map(|kv| session.stored(kv)))
    }

    async fn write(&self, put: ConditionalWrite<'_>) -> Result<WriteResult, BackendError> {
        let session = self.session().await?;
        let mut base = self.base.lock().clone();
        if put.is_grant {
            if base.is_quiet() {
                // It may be over.
                (_, base) = self.read_base(&session.link).await?;
            }
            self.may_grant(&base)?;
        }
        if base.floor() != put.floor {
            return Ok(WriteResult::Changed);
        }
        let expected = put
            .version
            .map_or(Some(0), |version| session.revision(version));
        let Some(expected) = expected else {
            return Ok(WriteResult::Changed);
        };

        let key = name::stored(&self.config.scope, put.name);
        let mut compare = vec![at(key.clone(), expected), at(base.key(), base.revision)];
        if put.is_grant {
            let (key, range_end) = base.quiet_range();
            compare.push(written_at(key, range_end, 0));
        }
        let write = Op::Put(PutRequest {
            key: key.clone(),
            value: put.value,
            lease: 0,
        });
        let current = RangeRequest::of((key.clone(), Vec::new()));
        let reads = vec![Op::Range(current), Op::Range(base.read())];
        let request = transaction(compare, vec![write], reads);
        let (revision, mut answer) = self.transact(&session.link, request).await?;
        if answer.succeeded {
            return Ok(WriteResult::Done(session.version(revision)));
        }
        if let Some(base) = read_by(answer.responses.pop()) {
            self.note_base(base)?;
        }
        Ok(match read_by(answer.responses.pop()) {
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
        for range in name::ranges_after(&self.config.scope, after.as_ref()) {
            let read = RangeRequest {
                limit: PAGE,
                ..RangeRequest::of(range)
            };
            let answer = self.range(&session.link, read).await?;
            let records = answer.kvs.into_iter().filter_map(|kv| {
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
        let (header, base) = self.read_base(&session.link).await?;
        if floor > base.floor() {
            let compare = vec![at(base.key(), base.revision)];
            let raise = transaction(
                compare,
                vec![base.put(header.cluster_id, floor)],
                Vec::new(),
            );
            if !self.transact(&session.link, raise).await?.1.succeeded {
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

/// Writes if all conditions hold, and otherwise makes the others.
fn transaction(compare: Vec<Compare>, writes: Vec<Op>, others: Vec<Op>) -> TxnRequest {
    let steps = |ops: Vec<Op>| {
        let steps = ops.into_iter().map(|op| RequestOp { request: Some(op) });
        steps.collect()
    };
    TxnRequest {
        compare,
        success: steps(writes),
        failure: steps(others),
    }
}

fn deletion(key: Vec<u8>) -> Op {
    let range_end = Vec::new();
    Op::Delete(DeleteRequest { key, range_end })
}

/// The key was last written by this revision; 0 if it does not exist.
fn at(key: Vec<u8>, revision: i64) -> Compare {
    written_at(key, Vec::new(), revision)
}

/// The same for each key of a range.
fn written_at(key: Vec<u8>, range_end: Vec<u8>, revision: i64) -> Compare {
    Compare {
        relation: Relation::Equal as i32,
        target: Target::Mod as i32,
        key,
        operand: Some(proto::Operand::ModRevision(revision)),
        range_end,
    }
}

/// The keys that a step of a transaction read.
fn read_by(step: Option<proto::ResponseOp>) -> Option<Vec<KeyValue>> {
    match step?.response? {
        Done::Range(range) => Some(range.kvs),
        Done::Put(_) | Done::Delete(_) => None,
    }
}

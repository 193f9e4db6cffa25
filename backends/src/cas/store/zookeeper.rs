//! The `zookeeper` backend, which stores records in ZooKeeper 3.5 or newer.
//!
//! * **Each record is one persistent node**, `<chroot>/<scope>/<shard>/<name>`. No node is
//!   ephemeral, so an expired session releases no lock.
//! * **Each write is one transaction**, which also checks the version of the scope's node
//!   ([`session`]).
//! * **Each read is preceded by a `sync`**, because a server that is partitioned from its ensemble
//!   still serves plain reads. A leader that has just been replaced may still serve both. The stale
//!   record that it returns can delay a grant but never cause one, because every grant is a write.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::{StreamExt as _, stream::FuturesUnordered};
use parking_lot::Mutex;
use pawl_kit::clock::Clock;
use pawl_lock::{
    BackendError,
    backend::{BackendProfile, Finding},
    record::{RecordCodec as _, RecordVersion},
};

use super::{ConditionalWrite, RecordName, RecordPage, Store, StoredRecord, WriteResult};
use crate::{
    Login, Participant, Scope, ValueSource,
    cas::{
        CasBackend,
        server_clock::ServerClock,
        store::{StoreWatcher, WatchCommand},
        watches,
    },
    connection::{
        backoff::FingerprintSource,
        manager::{ConnectionManager, OpenConnection},
    },
};
use connection::Replies;
use errors::ErrorCode;
use session::{SHARD_COUNT, ScopeNode, ZookeeperDialer, ZookeeperSession};
use wire::{OpReply, ZookeeperOp};

mod check;
mod connection;
mod dial;
mod errors;
mod session;
mod wire;

/// The maximum number of records that background work reads or deletes at once.
const BATCH_SIZE: usize = 100;
/// The maximum number of records in one page of a list.
const PAGE_SIZE: usize = 500;

/// The configuration of a [`Zookeeper`] backend.
#[derive(Clone)]
pub struct ZookeeperConfig {
    /// The servers of one ensemble, each as `host:port`.
    pub servers: Vec<String>,
    /// The path under which all nodes are created.
    pub chroot: String,
    /// The credentials for the `digest` scheme, which are read again for each connection.
    pub login: ValueSource<Option<Login>>,
    /// The TLS settings, which are read again for each connection. `None` disables TLS.
    pub tls: Option<ValueSource<Arc<rustls::ClientConfig>>>,
    /// Returns a fingerprint of the policy's secret files. While the server rejects the credentials
    /// or a certificate, a change of the fingerprint triggers an immediate reconnect.
    pub secrets_fingerprint: FingerprintSource,
    /// The scope that separates the keys of this policy from those of others.
    pub scope: Scope,
    /// The sidecar that the backend is opened for.
    pub participant: Participant,
    /// The minimum time for which the record of an unused key is kept.
    pub unused_after: Duration,
    /// The local clock. Its wall time is corrected to match the ZooKeeper leader's.
    pub clock: Clock,
}

/// A backend that stores its locks in one ZooKeeper ensemble.
pub type Zookeeper = CasBackend<ZookeeperStore>;

/// Stores the records of one scope in a ZooKeeper ensemble.
pub struct ZookeeperStore {
    connections: ConnectionManager<ZookeeperDialer>,
    /// The records that are watched on the current connection, by path.
    watched: Mutex<HashMap<String, RecordName>>,
}

impl Zookeeper {
    /// Creates the backend. It does not connect until its first call.
    pub fn open(mut config: ZookeeperConfig) -> Self {
        // Spread the sidecars over the servers, because each server accepts only a limited number
        // of clients.
        rand::seq::SliceRandom::shuffle(&mut config.servers[..], &mut rand::rng());

        // Percent-encode the scope, so that it forms a single path segment.
        let scope = config
            .scope
            .as_str()
            .replace('/', "%2F")
            .replace('=', "%3D")
            .replace(':', "%3A")
            .replace('@', "%40");
        let scope_path = format!("{}/{scope}", config.chroot);
        let clock = config.clock.clone();
        let participant = config.participant.clone();
        let response_timeout = Arc::default();

        let dialer = ZookeeperDialer {
            config,
            scope_path,
            server_clock: ServerClock::new(clock.clone()),
            response_timeout: Arc::clone(&response_timeout),
        };
        let store = ZookeeperStore {
            connections: ConnectionManager::with_dialer(dialer, response_timeout),
            watched: Mutex::default(),
        };
        Self::new(store, clock, participant)
    }
}

impl ZookeeperStore {
    fn scope_path(&self) -> String {
        self.connections.dialer().scope_path.clone()
    }

    /// Returns the path of a record's node. The shard is the last character of the record's short
    /// name if that is a hex digit, and `0` otherwise.
    fn record_path(&self, name: &RecordName) -> String {
        let ZookeeperDialer {
            config, scope_path, ..
        } = self.connections.dialer();
        let short_name = name.short_name(&config.scope);
        let shard = short_name.chars().last().filter(char::is_ascii_hexdigit);
        format!("{scope_path}/{}/{short_name}", shard.unwrap_or('0'))
    }

    /// Sends `ops` and waits for their replies. Fails if the connection breaks or stops responding.
    async fn call(
        &self,
        session: &OpenConnection<ZookeeperSession>,
        ops: Vec<ZookeeperOp>,
    ) -> Result<Replies, BackendError> {
        let result = self
            .connections
            .wait_for_response(session, session.connection.call(ops))
            .await;
        result.unwrap_or_else(|| Err(errors::connection_lost(&session.connection.server)))
    }

    /// Reads a record, preceded in the same call by `first_op` on its path.
    async fn read_after(
        &self,
        session: &OpenConnection<ZookeeperSession>,
        first_op: fn(String) -> ZookeeperOp,
        name: &RecordName,
    ) -> Result<Option<StoredRecord>, BackendError> {
        let scope_node = session.scope_node();
        let path = self.record_path(name);

        let ops = vec![first_op(path.clone()), ZookeeperOp::GetData(path.clone())];
        let mut replies = self.call(session, ops).await?.into_iter();

        // A server that throttles requests may refuse `first_op`, and still serve the read.
        session.data_from_reply(&path, replies.next())?;
        session.record_from_reply(scope_node, &path, replies.next())
    }

    /// Updates the session's copy of the scope's node from `reply`, and discards the connection if
    /// that fails.
    fn update_scope_node(
        &self,
        session: &OpenConnection<ZookeeperSession>,
        reply: Option<Result<OpReply, ErrorCode>>,
    ) -> Result<ScopeNode, BackendError> {
        // A new connection recreates a missing node, and logs in with the current password.
        session
            .update_scope_node(&self.scope_path(), reply)
            .inspect_err(|_| session.discard())
    }

    /// Reports changes to `watcher` until the connection closes. A ZooKeeper watch fires only once,
    /// so each read sets it again.
    async fn watch_session(
        &self,
        watcher: &impl StoreWatcher,
        failures: &mut u32,
    ) -> Result<(), BackendError> {
        let session = &*self.connections.connection().await?;
        let mut changes = session.connection.changes.lock().await;
        watcher.on_watches_lost();

        let watched = &self.watched;
        let mut reads = FuturesUnordered::new();
        let read = |name: RecordName| async move {
            let stored = self.read_after(session, ZookeeperOp::Watch, &name).await?;
            watcher.on_change(&name, stored, self.wall_clock_ms());
            Ok::<_, BackendError>(())
        };

        loop {
            tokio::select! {
                command = watcher.next_command(), if reads.len() < BATCH_SIZE => match command {
                    WatchCommand::Start(name, _) => {
                        watched.lock().insert(self.record_path(&name), name.clone());
                        reads.push(read(name));
                    }
                    WatchCommand::Stop(name) => drop(watched.lock().remove(&self.record_path(&name))),
                },
                path = changes.recv() => match path {
                    Some(path) => reads.extend(watched.lock().get(&path).cloned().map(read)),
                    None => return Ok(()),
                },
                Some(result) = reads.next() => {
                    result?;
                    *failures = 0;
                }
                () = session.out_of_use() => return Ok(()),
            }
        }
    }
}

impl Store for ZookeeperStore {
    const PROFILE: BackendProfile = BackendProfile::ZOOKEEPER;

    fn record_ttl(&self, ttl: Duration) {
        self.connections.record_ttl(ttl);
    }

    fn record_renewal(&self, ttl: Duration) {
        self.connections.record_renewal(ttl);
    }

    // A server sends a change notification before its response to any later write, such as a
    // heartbeat write.
    fn has_reliable_watch(&self, name: &RecordName) -> bool {
        self.watched.lock().contains_key(&self.record_path(name))
    }

    fn location(&self, name: &RecordName) -> String {
        format!("the node {}", self.record_path(name))
    }

    async fn read(&self, name: &RecordName) -> Result<Option<StoredRecord>, BackendError> {
        let session = self.connections.connection().await?;
        self.read_after(&session, ZookeeperOp::Sync, name).await
    }

    async fn confirm_version(
        &self,
        name: &RecordName,
        version: &RecordVersion,
    ) -> Result<bool, BackendError> {
        let session = self.connections.connection().await?;
        let path = self.record_path(name);

        // A node's version restarts after a deletion, which only the scope's node reveals.
        let ops = vec![
            ZookeeperOp::Sync(path.clone()),
            ZookeeperOp::GetVersion(path.clone()),
            ZookeeperOp::GetData(self.scope_path()),
        ];
        let mut replies = self.call(&session, ops).await?;
        let scope_node = self.update_scope_node(&session, replies.pop())?;

        let Some(Ok(OpReply::Version(current))) = replies.pop() else {
            return Ok(false);
        };

        // The version may be stale if the server has refused the sync.
        session.data_from_reply(&path, replies.pop())?;
        Ok(session.record_version(scope_node, current) == *version)
    }

    async fn write(&self, write: ConditionalWrite<'_>) -> Result<WriteResult, BackendError> {
        let session = self.connections.connection().await?;
        let scope_node = session.scope_node();
        let path = self.record_path(write.name);
        let data = write.value;

        // `None` if the record must not exist yet, and `Some(None)` if its version is no longer
        // valid.
        let node_version = write
            .version
            .map(|version| session.node_version(scope_node, version));
        let (write_op, next_version) = match node_version {
            Some(Some(version)) => (
                ZookeeperOp::SetData {
                    path: path.clone(),
                    data,
                    version,
                },
                version.wrapping_add(1),
            ),
            None if scope_node.floor == write.floor => (
                ZookeeperOp::Create {
                    path: path.clone(),
                    data,
                    is_shared: false,
                },
                0,
            ),
            // The version is no longer valid, or the floor has risen.
            _ => return Ok(WriteResult::Conflict),
        };

        let check = ZookeeperOp::Check {
            path: self.scope_path(),
            version: scope_node.version,
        };
        let reads = || {
            vec![
                ZookeeperOp::GetData(self.scope_path()),
                ZookeeperOp::GetData(path.clone()),
            ]
        };
        let mut ops = vec![ZookeeperOp::Multi(vec![check, write_op])];
        if write.version.is_none() {
            // The record may exist although this process does not know of it, so read it in the
            // same round trip.
            ops.extend(reads());
        }

        let mut replies = self.call(&session, ops).await?;
        match replies.remove(0) {
            Ok(_) => {
                return Ok(WriteResult::Applied(
                    session.record_version(scope_node, next_version),
                ));
            }
            // The shard's node was deleted. A new connection recreates it.
            Err(ErrorCode::NO_NODE) if write.version.is_none() => session.discard(),
            Err(code) if code.is_conflict() => {}
            Err(code) => return Err(code.into_backend_error(&session.connection.server, &path)),
        }

        // The write conflicted, so return the record as it is now.
        if replies.is_empty() {
            replies = self.call(&session, reads()).await?;
        }
        let record = replies.pop();
        let scope_node = self.update_scope_node(&session, replies.pop())?;
        Ok(WriteResult::ConflictWith(
            session.record_from_reply(scope_node, &path, record)?,
        ))
    }

    async fn floor(&self) -> Result<u64, BackendError> {
        Ok(self.connections.connection().await?.scope_node().floor)
    }

    fn wall_clock_ms(&self) -> i64 {
        self.connections.dialer().server_clock.unix_millis()
    }

    fn server_clock(&self) -> Option<&ServerClock> {
        Some(&self.connections.dialer().server_clock)
    }

    async fn watch(&self, watcher: &impl StoreWatcher) {
        let mut failures = 0;
        loop {
            let result = self.watch_session(watcher, &mut failures).await;
            self.watched.lock().clear();
            watches::wait_before_restart(&mut failures, result).await;
        }
    }

    async fn list(&self, cursor: Option<String>) -> Result<RecordPage, BackendError> {
        let session = self.connections.connection().await?;
        // A cursor is a shard. Within a large one, a slash and the last listed node follow.
        let cursor = cursor.unwrap_or_default();
        let (shard, after) = cursor.split_once('/').unwrap_or((&cursor, ""));
        let shard: u32 = shard.parse().unwrap_or(0);
        let shard_path = format!("{}/{shard:x}", self.scope_path());

        let ops = vec![
            ZookeeperOp::GetChildren(shard_path.clone()),
            ZookeeperOp::GetData(self.scope_path()),
        ];
        let mut replies = self.call(&session, ops).await?;
        let scope_node = self.update_scope_node(&session, replies.pop())?;

        let mut records = Vec::new();
        let mut next_cursor = (shard + 1 < SHARD_COUNT).then(|| (shard + 1).to_string());
        if let Some(Ok(OpReply::Children(mut children))) = replies.pop() {
            children.retain(|child| child.as_str() > after);
            if children.len() > PAGE_SIZE {
                children.sort_unstable();
                children.truncate(PAGE_SIZE);
                next_cursor = children.last().map(|last| format!("{shard}/{last}"));
            }

            let batches = children.chunks(BATCH_SIZE).map(|batch| {
                let reads = batch
                    .iter()
                    .map(|child| ZookeeperOp::GetData(format!("{shard_path}/{child}")));
                self.call(&session, reads.collect())
            });
            let batches = futures::future::try_join_all(Vec::from_iter(batches)).await?;

            let replies = batches.into_iter().flatten();
            records.extend(children.iter().zip(replies).filter_map(|(child, reply)| {
                let stored = session
                    .record_from_reply(scope_node, &shard_path, Some(reply))
                    .ok()??;
                let name = RecordName::from_short_name(
                    &self.connections.dialer().config.scope,
                    child,
                    &stored.value,
                )?;
                Some((name, stored))
            }));
        }

        Ok(RecordPage {
            records,
            next_cursor,
        })
    }

    async fn delete(
        &self,
        records: Vec<(RecordName, RecordVersion)>,
        floor: u64,
    ) -> Result<(), BackendError> {
        let session = self.connections.connection().await?;
        let (scope_node, mut value) = session.scope_node_and_value();
        value.raise(floor);

        // Each successful batch increments the version of the scope's node. The records' versions
        // stay valid as long as nothing else changes that node.
        let mut scope_version = scope_node.version;
        for batch in records.chunks(BATCH_SIZE) {
            let data = value.encode();
            let mut ops = vec![ZookeeperOp::SetData {
                path: self.scope_path(),
                data,
                version: scope_version,
            }];
            ops.extend(batch.iter().filter_map(|(name, version)| {
                let path = self.record_path(name);
                let version = session.node_version(scope_node, version)?;
                Some(ZookeeperOp::Delete { path, version })
            }));

            let replies = self.call(&session, vec![ZookeeperOp::Multi(ops)]).await?;
            if replies[0].is_ok() {
                scope_version = scope_version.wrapping_add(1);
            }
        }
        Ok(())
    }

    fn unused_after(&self) -> Duration {
        self.connections.dialer().config.unused_after
    }

    fn disconnect(&self) {
        self.connections.disconnect();
        self.watched.lock().clear();
    }

    async fn check(&self) -> Result<Vec<Finding>, BackendError> {
        check::check_ensemble(self).await
    }
}

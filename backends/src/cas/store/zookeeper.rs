//! The backend `zookeeper`: records in ZooKeeper 3.5 or newer.
//!
//! * **One persistent node a record**, `<chroot>/<scope>/<shard>/<name>`. No node is ephemeral, so the end of a session frees nothing.
//! * **One transaction a write.** It also checks the scope's own node ([`session`]).
//! * **A read follows a `sync`**, because a server that is cut off from its ensemble answers plain reads. A leader that was just
//!   replaced may answer both. Such an old record delays a grant and never makes one, because each grant is a write.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::{StreamExt as _, stream::FuturesUnordered};
use parking_lot::Mutex;
use pawl_kit::clock::Clock;
use pawl_lock::{
    BackendError,
    backend::{BackendProfile, Finding},
    record::{FloorRecord, RecordCodec as _, RecordVersion},
};

use super::{ConditionalWrite, RecordName, RecordPage, Store, StoredRecord, WriteResult};
use crate::{
    Login, Scope, ValueSource,
    cas::{
        CasBackend,
        server_clock::ServerClock,
        store::{WatchCommand, Watcher},
        watches,
    },
    connection::{
        backoff::FilesVersion,
        manager::{ConnectionManager, OpenConnection},
    },
};
use connection::Replies;
use errors::Code;
use session::{Ensemble, Root, SHARDS, Session};
use wire::{Op, Reply};

mod check;
mod connection;
mod dial;
mod errors;
mod session;
mod wire;

/// How many records are read or deleted at once in the background.
const BATCH: usize = 100;

/// The configuration of a [`Zookeeper`].
#[derive(Clone)]
pub struct ZookeeperConfig {
    /// The servers of one ensemble, `host:port` each.
    pub servers: Vec<String>,
    /// The path below which all nodes are created.
    pub chroot: String,
    /// The login for the scheme `digest`, read before each connection.
    pub login: ValueSource<Option<Login>>,
    /// TLS to the servers, read before each connection; `None` for plain text.
    pub tls: Option<ValueSource<Arc<rustls::ClientConfig>>>,
    /// The version of the policy's secret files. While the login or a certificate is refused, another version causes the next attempt
    /// at once.
    pub files: FilesVersion,
    /// Separates the keys of this policy from those of others.
    pub scope: Scope,
    /// How long the records of unused keys stay at least.
    pub unused_after: Duration,
    /// The clock.
    pub clock: Clock,
}

/// A backend on one ensemble.
pub type Zookeeper = CasBackend<ZookeeperStore>;

/// The records of one scope in an ensemble.
pub struct ZookeeperStore {
    link: ConnectionManager<Ensemble>,
    /// The records that are watched on the connection in use, by their paths.
    watched: Mutex<HashMap<String, RecordName>>,
}

impl Zookeeper {
    /// A backend that connects at its first call.
    pub fn open(config: ZookeeperConfig) -> Self {
        let mut config = config;
        // Each server accepts a limited number of clients.
        rand::seq::SliceRandom::shuffle(&mut config.servers[..], &mut rand::rng());
        let scope = config
            .scope
            .as_str()
            .replace('/', "%2F")
            .replace('=', "%3D")
            .replace(':', "%3A")
            .replace('@', "%40");
        let (root, clock) = (format!("{}/{scope}", config.chroot), config.clock.clone());
        let ensemble = Ensemble {
            config,
            root,
            server_clock: ServerClock::new(clock.clone()),
        };
        let link = ConnectionManager::to(ensemble, Arc::default());
        let watched = Mutex::default();
        Self::new(ZookeeperStore { link, watched }, clock)
    }
}

impl ZookeeperStore {
    fn root(&self) -> String {
        self.link.dial().root.clone()
    }

    fn path(&self, name: &RecordName) -> String {
        let Ensemble { config, root, .. } = self.link.dial();
        let short = name.short(&config.scope);
        let shard = short.chars().last().filter(char::is_ascii_hexdigit);
        format!("{root}/{}/{short}", shard.unwrap_or('0'))
    }

    async fn call(
        &self,
        link: &OpenConnection<Session>,
        ops: Vec<Op>,
    ) -> Result<Replies, BackendError> {
        let answer = self.link.answered(link, link.connection.call(ops)).await;
        answer.unwrap_or_else(|| Err(errors::broken(&link.connection.server)))
    }

    /// Reads a record after another operation on its path.
    async fn read_after(
        &self,
        link: &OpenConnection<Session>,
        first: fn(String) -> Op,
        name: &RecordName,
    ) -> Result<Option<StoredRecord>, BackendError> {
        let (root, path) = (link.root(), self.path(name));
        let ops = vec![first(path.clone()), Op::GetData(path.clone())];
        link.stored(root, &path, self.call(link, ops).await?.pop())
    }

    fn note_root(
        &self,
        link: &OpenConnection<Session>,
        reply: Option<Result<Reply, Code>>,
    ) -> Result<Root, BackendError> {
        // The next connection creates the node anew, or logs in with a new password.
        link.note_root(&self.root(), reply)
            .inspect_err(|_| link.discard())
    }

    /// Reports changes until the connection ends. A watch reports one change, so it is set again with each read.
    async fn watch_once(
        &self,
        watcher: &impl Watcher,
        failures: &mut u32,
    ) -> Result<(), BackendError> {
        let link = &*self.link.connection().await?;
        let mut changes = link.connection.changes.lock().await;
        watcher.forget();
        let (watched, mut reads) = (&self.watched, FuturesUnordered::new());
        let read = |name: RecordName| async move {
            let stored = self.read_after(link, Op::Watch, &name).await?;
            watcher.changed(&name, stored, self.wall_clock_ms());
            Ok::<_, BackendError>(())
        };
        loop {
            tokio::select! {
                watch = watcher.next_watch(), if reads.len() < BATCH => match watch {
                    WatchCommand::Begin(name, _) => {
                        watched.lock().insert(self.path(&name), name.clone());
                        reads.push(read(name));
                    }
                    WatchCommand::End(name) => drop(watched.lock().remove(&self.path(&name))),
                },
                path = changes.recv() => match path {
                    Some(path) => reads.extend(watched.lock().get(&path).cloned().map(read)),
                    None => return Ok(()),
                },
                Some(done) = reads.next() => {
                    done?;
                    *failures = 0;
                }
                () = link.discarded() => return Ok(()),
            }
        }
    }
}

impl Store for ZookeeperStore {
    const PROFILE: BackendProfile = BackendProfile::ZOOKEEPER;
    // The server answers in order, so a beat waits for all calls that are under way.
    const MAX_CALLS: usize = 512;

    fn note_ttl(&self, ttl: Duration) {
        self.link.note(ttl);
    }

    // A server sends the notification of a change before the answer to any later write, such as a beat.
    fn misses_no_change(&self, name: &RecordName) -> bool {
        self.watched.lock().contains_key(&self.path(name))
    }

    fn removal(&self, name: &RecordName) -> String {
        format!("zkCli.sh delete {}", self.path(name))
    }

    async fn read(&self, name: &RecordName) -> Result<Option<StoredRecord>, BackendError> {
        let link = self.link.connection().await?;
        self.read_after(&link, Op::Sync, name).await
    }

    async fn write(&self, put: ConditionalWrite<'_>) -> Result<WriteResult, BackendError> {
        let link = self.link.connection().await?;
        let (root, path, data) = (link.root(), self.path(put.name), put.value);
        let (write, next) = match put.version.map(|version| link.node_version(root, version)) {
            Some(Some(version)) => (
                Op::SetData {
                    path: path.clone(),
                    data,
                    version,
                },
                version.wrapping_add(1),
            ),
            None if root.floor == put.floor => (
                Op::Create {
                    path: path.clone(),
                    data,
                    is_common: false,
                },
                0,
            ),
            _ => return Ok(WriteResult::Changed),
        };
        let check = Op::Check {
            path: self.root(),
            version: root.version,
        };
        let reads = || vec![Op::GetData(self.root()), Op::GetData(path.clone())];
        let mut ops = vec![Op::Multi(vec![check, write])];
        if put.version.is_none() {
            // A record that is not known may exist.
            ops.extend(reads());
        }
        let mut replies = self.call(&link, ops).await?;
        match replies.remove(0) {
            Ok(_) => return Ok(WriteResult::Done(link.version(root, next))),
            // A shard was deleted, which the next connection creates.
            Err(Code::NO_NODE) if put.version.is_none() => link.discard(),
            Err(code) if code.is_conflict() => {}
            Err(code) => return Err(code.failure(&link.connection.server, &path)),
        }
        if replies.is_empty() {
            replies = self.call(&link, reads()).await?;
        }
        let record = replies.pop();
        let root = self.note_root(&link, replies.pop())?;
        Ok(WriteResult::Found(link.stored(root, &path, record)?))
    }

    async fn floor(&self) -> Result<u64, BackendError> {
        Ok(self.link.connection().await?.root().floor)
    }

    fn wall_clock_ms(&self) -> i64 {
        self.link.dial().server_clock.unix_millis()
    }

    async fn watch(&self, watcher: &impl Watcher) {
        let mut failures = 0;
        loop {
            let ended = self.watch_once(watcher, &mut failures).await;
            self.watched.lock().clear();
            watches::pause(&mut failures, ended).await;
        }
    }

    async fn list(&self, from: Option<String>) -> Result<RecordPage, BackendError> {
        let link = self.link.connection().await?;
        let shard: u32 = from.and_then(|from| from.parse().ok()).unwrap_or(0);
        let folder = format!("{}/{shard:x}", self.root());
        let ops = vec![Op::Children(folder.clone()), Op::GetData(self.root())];
        let mut replies = self.call(&link, ops).await?;
        let root = self.note_root(&link, replies.pop())?;
        let mut records = Vec::new();
        if let Some(Ok(Reply::Children(children))) = replies.pop() {
            for batch in children.chunks(BATCH) {
                let reads = batch
                    .iter()
                    .map(|child| Op::GetData(format!("{folder}/{child}")));
                let replies = self.call(&link, reads.collect()).await?;
                records.extend(batch.iter().zip(replies).filter_map(|(child, reply)| {
                    let stored = link.stored(root, &folder, Some(reply)).ok()??;
                    let name =
                        RecordName::of_short(&self.link.dial().config.scope, child, &stored.value)?;
                    Some((name, stored))
                }));
            }
        }
        let next = (shard + 1 < SHARDS).then(|| (shard + 1).to_string());
        Ok(RecordPage { records, next })
    }

    async fn delete(
        &self,
        records: Vec<(RecordName, RecordVersion)>,
        floor: u64,
    ) -> Result<(), BackendError> {
        let link = self.link.connection().await?;
        let root = link.root();
        // The versions stay valid as long as the scope's node is changed by these deletions alone.
        let mut version = root.version;
        for batch in records.chunks(BATCH) {
            let data = FloorRecord::at(floor.max(root.floor)).encode();
            let mut parts = vec![Op::SetData {
                path: self.root(),
                data,
                version,
            }];
            parts.extend(batch.iter().filter_map(|(name, version)| {
                let (path, version) = (self.path(name), link.node_version(root, version)?);
                Some(Op::Delete { path, version })
            }));
            let replies = self.call(&link, vec![Op::Multi(parts)]).await?;
            version = version.wrapping_add(replies[0].is_ok().into());
        }
        Ok(())
    }

    fn unused_after(&self) -> Duration {
        self.link.dial().config.unused_after
    }

    fn disconnect(&self) {
        self.link.disconnect();
        self.watched.lock().clear();
    }

    async fn check(&self) -> Result<Vec<Finding>, BackendError> {
        check::findings(self).await
    }
}

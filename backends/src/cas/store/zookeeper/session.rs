//! A connection, and the state of the scope's own node that was seen on it.
//!
//! The version of a node starts again when it is deleted and created anew. So each deletion also changes the scope's node, and each
//! write checks that node in the same transaction. The version of a record consists of both versions, and of the connection, because the
//! ensemble may have been restored between two connections.

use parking_lot::Mutex;
use pawl_crds::conditions::reasons;
use pawl_kit::secrets::Fingerprint;
use pawl_lock::{
    BackendError,
    backend::{CallOutcome, ErrorCategory},
    record::{FloorRecord, RecordCodec as _, RecordVersion},
};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::{
    ZookeeperConfig,
    connection::Connection,
    dial,
    errors::Code,
    wire::{Op, Reply},
};
use crate::{
    cas::{
        server_clock::{ServerClock, ServerTime},
        store::StoredRecord,
    },
    connection::{manager, manager::Dialer},
};

/// How many nodes the records of a scope are spread over, because the list of a node's children must fit into one packet.
pub(super) const SHARDS: u32 = 16;

/// The servers, and the access to them.
pub(super) struct Ensemble {
    pub(super) config: ZookeeperConfig,
    /// The path of the scope's node.
    pub(super) root: String,
    pub(super) server_clock: ServerClock,
}

/// A connection on which the scope's node was read.
pub(super) struct Session {
    pub(super) connection: Connection,
    id: u64,
    root: Mutex<Root>,
}

/// The scope's node.
#[derive(Clone, Copy, Default)]
pub(super) struct Root {
    pub(super) version: i32,
    pub(super) floor: u64,
}

impl Dialer for Ensemble {
    type Connection = Session;

    fn members(&self) -> usize {
        self.config.servers.len()
    }

    fn files(&self) -> Option<Fingerprint> {
        (self.config.files)()
    }

    async fn dial(&self, member: usize, left: &CancellationToken) -> Result<Session, BackendError> {
        let limit = manager::step(self.members());
        let server = &self.config.servers[member];
        let silent = |_| dial::failed(server, ErrorCategory::Timeout, "does not answer");
        // A new session is a write of the ensemble. So this server has all that the process has written before.
        let connection = timeout(limit, Connection::open(server, &self.config, left)).await;
        let session = Session {
            connection: connection.map_err(silent)??,
            id: rand::random(),
            root: Mutex::default(),
        };
        let greeting = async {
            self.greet(&session).await?;
            self.measure_clock(&session).await
        };
        let greeted = timeout(limit, greeting).await.map_err(silent)?;
        greeted.map_err(|error| error.with_outcome(CallOutcome::NotApplied))?;
        Ok(session)
    }
}

impl Ensemble {
    /// Reads the leader's clock. ZooKeeper shows it only as the time of a write, so this writes a
    /// shard's node, whose data and version nothing else uses.
    pub(super) async fn measure_clock(&self, session: &Session) -> Result<(), BackendError> {
        let touch = Op::SetData {
            path: format!("{}/0", self.root),
            data: Vec::new(),
            version: -1,
        };
        let sent = self.server_clock.start_request();
        let replies = session.connection.call(vec![touch]).await?;

        // If this write is refused, so is that of a record, which reports the error.
        if let [Ok(Reply::Written(unix_ms))] = replies[..] {
            self.server_clock
                .observe(sent, ServerTime::from_unix_millis(unix_ms));
        }
        Ok(())
    }

    /// Reads the scope's node. Creates it, the nodes above it and its shards if any is missing.
    async fn greet(&self, session: &Session) -> Result<(), BackendError> {
        let (root, connection) = (&self.root, &session.connection);
        let read = || Op::GetData(root.clone());
        let mut replies = connection
            .call(vec![Op::Children(root.clone()), read()])
            .await?;
        if !matches!(&replies[0], Ok(Reply::Children(shards)) if shards.len() >= SHARDS as usize) {
            let above = root
                .match_indices('/')
                .skip(1)
                .map(|(end, _)| root[..end].to_owned());
            let shards = (0..SHARDS).map(|shard| format!("{root}/{shard:x}"));
            let create = |path: String| Op::Create {
                data: if path == *root {
                    FloorRecord::at(0).encode()
                } else {
                    Vec::new()
                },
                is_common: path.len() < root.len(),
                path,
            };
            let creations = above.chain([root.clone()]).chain(shards).map(create);
            replies = connection.call(creations.chain([read()]).collect()).await?;
        }
        // Access to a node above may be denied where the scope's node exists, so the last answer decides.
        let read = replies.pop();
        let mut codes = replies.into_iter().filter_map(Result::err);
        match (&read, codes.find(|code| !code.is_conflict())) {
            (Some(Err(_)), Some(code)) => Err(code.failure(&connection.server, root)),
            _ => session.note_root(root, read).map(drop),
        }
    }
}

impl Session {
    /// The scope's node as it was last seen.
    pub(super) fn root(&self) -> Root {
        *self.root.lock()
    }

    /// Notes the answer to a read of the scope's node.
    pub(super) fn note_root(
        &self,
        path: &str,
        reply: Option<Result<Reply, Code>>,
    ) -> Result<Root, BackendError> {
        let Some((data, version)) = self.data(path, reply)? else {
            let message = format!("the node {path} was deleted, and is created anew");
            return Err(BackendError::not_applied(
                ErrorCategory::Unavailable,
                message,
            ));
        };
        let floor = FloorRecord::parse(&data).map_err(|why| {
            let message = format!("the node {path} cannot be used: {why}; stop the programs that use it, then remove it: zkCli.sh deleteall {path}");
            BackendError::not_applied(ErrorCategory::Config, message).with_reason(reasons::VERSION_UNSUPPORTED)
        })?;
        let root = Root {
            version,
            floor: floor.token,
        };
        *self.root.lock() = root;
        Ok(root)
    }

    /// The record in the answer to a read. `root` must have been seen before the read.
    pub(super) fn stored(
        &self,
        root: Root,
        path: &str,
        reply: Option<Result<Reply, Code>>,
    ) -> Result<Option<StoredRecord>, BackendError> {
        let data = self.data(path, reply)?;
        Ok(data.map(|(value, node)| StoredRecord::new(value, self.version(root, node))))
    }

    fn data(
        &self,
        path: &str,
        reply: Option<Result<Reply, Code>>,
    ) -> Result<Option<(Vec<u8>, i32)>, BackendError> {
        match reply {
            Some(Ok(Reply::Data(data, version))) => Ok(Some((data, version))),
            Some(Err(code)) if code != Code::NO_NODE => {
                Err(code.failure(&self.connection.server, path))
            }
            _ => Ok(None),
        }
    }

    /// The version of a record whose node has this version.
    pub(super) fn version(&self, root: Root, node: i32) -> RecordVersion {
        RecordVersion(format!("{:x}/{}/{node}", self.id, root.version).into())
    }

    /// The version of the node; `None` if it was read on another connection, or before a deletion.
    pub(super) fn node_version(&self, root: Root, version: &RecordVersion) -> Option<i32> {
        let node = version.0.rsplit('/').next()?.parse().ok()?;
        // After 2^32 writes the version is -1, which would match every version.
        (node != -1 && self.version(root, node) == *version).then_some(node)
    }
}

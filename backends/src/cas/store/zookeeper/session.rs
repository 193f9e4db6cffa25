//! A session: one connection, and the state of the scope's node as it was read on that connection.
//!
//! A node's version restarts at 0 when the node is deleted and created again. Every deletion
//! therefore also modifies the scope's node, and every write checks that node in the same
//! transaction. A record's version consists of the versions of both nodes and an id of the session,
//! because the ensemble may have been restored between two connections.

use std::sync::Arc;

use parking_lot::Mutex;
use pawl_kit::secrets::Fingerprint;
use pawl_lock::{
    BackendError,
    backend::{CallOutcome, ErrorCategory, status_reasons},
    record::{FloorRecord, RecordCodec as _, RecordVersion},
};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::{
    ZookeeperConfig,
    connection::ZookeeperConnection,
    dial,
    errors::ErrorCode,
    wire::{ANY_VERSION, OpReply, ZookeeperOp},
};
use crate::{
    cas::{
        server_clock::{ServerClock, ServerTime},
        store::StoredRecord,
        unreadable_record_error,
    },
    connection::{manager::Dialer, response_timeout::ResponseTimeout},
};

/// The number of parent nodes over which a scope's records are spread. The list of a node's
/// children must fit into one packet.
pub(super) const SHARD_COUNT: u32 = 16;

/// Opens sessions on the servers of an ensemble.
pub(super) struct ZookeeperDialer {
    pub(super) config: ZookeeperConfig,
    /// The path of the scope's node.
    pub(super) scope_path: String,
    pub(super) server_clock: ServerClock,
    pub(super) response_timeout: Arc<ResponseTimeout>,
}

/// A connection on which the scope's node has been read.
pub(super) struct ZookeeperSession {
    pub(super) connection: ZookeeperConnection,
    /// A random number that ties record versions to this session. It is not ZooKeeper's session id.
    id: u64,
    scope_node: Mutex<(ScopeNode, FloorRecord)>,
}

/// The state of the scope's node, which is the parent of the shards and stores the floor.
#[derive(Clone, Copy, Default)]
pub(super) struct ScopeNode {
    pub(super) version: i32,
    pub(super) floor: u64,
}

impl Dialer for ZookeeperDialer {
    type Connection = ZookeeperSession;

    const SERVER: &'static str = "zookeeper";

    fn member_count(&self) -> usize {
        self.config.servers.len()
    }

    fn secrets_fingerprint(&self) -> Option<Fingerprint> {
        (self.config.secrets_fingerprint)()
    }

    async fn dial(
        &self,
        member: usize,
        closed: &CancellationToken,
    ) -> Result<ZookeeperSession, BackendError> {
        let mut step_timeout = self.response_timeout.for_setup_call(self.member_count());
        if self.config.tls.is_some() {
            step_timeout = self
                .response_timeout
                .for_tls_dial(step_timeout, Instant::now());
        }

        let server = &self.config.servers[member];
        let timed_out =
            |_| dial::connect_error(server, ErrorCategory::Timeout, "is not responding");

        // Opening a session is a write to the ensemble, so afterwards this server has caught up
        // with everything that this process wrote earlier.
        let connection = timeout(
            step_timeout,
            ZookeeperConnection::open(server, &self.config, closed),
        )
        .await;
        let session = ZookeeperSession {
            connection: connection.map_err(timed_out)??,
            id: rand::random(),
            scope_node: Mutex::default(),
        };

        let setup = async {
            self.init_scope(&session).await?;
            self.measure_clock(&session).await
        };
        let result = timeout(step_timeout, setup).await.map_err(timed_out)?;
        result.map_err(|error| error.with_outcome(CallOutcome::NotApplied))?;
        Ok(session)
    }
}

impl ZookeeperDialer {
    /// Measures the leader's clock. ZooKeeper exposes it only as the time of a write, so this
    /// writes to a shard's node, whose data and version are otherwise unused.
    pub(super) async fn measure_clock(
        &self,
        session: &ZookeeperSession,
    ) -> Result<(), BackendError> {
        if self.config.participant.is_read_only() {
            return Ok(());
        }

        let touch = ZookeeperOp::SetData {
            path: format!("{}/0", self.scope_path),
            data: Vec::new(),
            version: ANY_VERSION,
        };

        let sent_at = self.server_clock.start_request();
        let replies = session.connection.call(vec![touch]).await?;

        // If this write is rejected, writes of records are rejected too, and they report the error.
        if let [Ok(OpReply::Written(unix_ms))] = replies[..] {
            self.server_clock
                .observe(sent_at, ServerTime::from_unix_millis(unix_ms));
        }
        Ok(())
    }

    /// Reads the scope's node. If the node or any of its shards is missing, a sidecar with full
    /// access first creates the node, its ancestors and its shards.
    async fn init_scope(&self, session: &ZookeeperSession) -> Result<(), BackendError> {
        let scope_path = &self.scope_path;
        let connection = &session.connection;
        let read = || ZookeeperOp::GetData(scope_path.clone());

        let mut replies = connection
            .call(vec![ZookeeperOp::GetChildren(scope_path.clone()), read()])
            .await?;

        let has_all_shards = matches!(
            &replies[0],
            Ok(OpReply::Children(shards)) if shards.len() >= SHARD_COUNT as usize
        );
        let may_create = self.config.participant.has_full_access();
        if !may_create && matches!(replies[0], Err(ErrorCode::NO_NODE)) {
            let message = format!(
                "the ZooKeeper server {} has no node {scope_path}, so no sidecar has used this \
                 policy there: check the server, the chroot and keys.prefix",
                connection.server
            );
            let error = BackendError::not_applied(ErrorCategory::Config, message);
            return Err(error.with_reason(status_reasons::SCHEMA_MISSING));
        }

        if may_create && !has_all_shards {
            let ancestors = scope_path
                .match_indices('/')
                .skip(1)
                .map(|(end, _)| scope_path[..end].to_owned());
            let shards = (0..SHARD_COUNT).map(|shard| format!("{scope_path}/{shard:x}"));
            let create = |path: String| ZookeeperOp::Create {
                data: if path == *scope_path {
                    FloorRecord::default().encode()
                } else {
                    Vec::new()
                },
                // Other scopes may need to create their nodes under the same ancestors.
                is_shared: path.len() < scope_path.len(),
                path,
            };
            let creations = ancestors
                .chain([scope_path.clone()])
                .chain(shards)
                .map(create);
            replies = connection.call(creations.chain([read()]).collect()).await?;
        }

        // Creating an ancestor may be denied even though the scope's node exists, so a failed
        // creation matters only if the read failed too.
        let read_reply = replies.pop();
        let mut codes = replies.into_iter().filter_map(Result::err);
        match (&read_reply, codes.find(|code| !code.is_conflict())) {
            (Some(Err(_)), Some(code)) => {
                Err(code.into_backend_error(&connection.server, scope_path))
            }
            _ => session.update_scope_node(scope_path, read_reply).map(drop),
        }
    }
}

impl ZookeeperSession {
    /// Returns the scope's node as it was last read.
    pub(super) fn scope_node(&self) -> ScopeNode {
        self.scope_node.lock().0
    }

    /// Like [`Self::scope_node`], but also returns the node's whole value.
    pub(super) fn scope_node_and_value(&self) -> (ScopeNode, FloorRecord) {
        self.scope_node.lock().clone()
    }

    /// Updates the cached state of the scope's node from the reply to a read of it, and returns
    /// that state.
    pub(super) fn update_scope_node(
        &self,
        path: &str,
        reply: Option<Result<OpReply, ErrorCode>>,
    ) -> Result<ScopeNode, BackendError> {
        let Some((data, version)) = self.data_from_reply(path, reply)? else {
            let message = format!("the node {path} was deleted and will be recreated");
            return Err(BackendError::not_applied(
                ErrorCategory::Unavailable,
                message,
            ));
        };

        let floor = FloorRecord::parse(&data)
            .map_err(|error| unreadable_record_error(&format!("the node {path}"), &error))?;

        let scope_node = ScopeNode {
            version,
            floor: floor.token,
        };
        *self.scope_node.lock() = (scope_node, floor);
        Ok(scope_node)
    }

    /// Converts the reply to a read into a record. `scope_node` must have been read before the
    /// record was.
    pub(super) fn record_from_reply(
        &self,
        scope_node: ScopeNode,
        path: &str,
        reply: Option<Result<OpReply, ErrorCode>>,
    ) -> Result<Option<StoredRecord>, BackendError> {
        let data = self.data_from_reply(path, reply)?;
        Ok(data.map(|(value, node_version)| {
            StoredRecord::new(value, self.record_version(scope_node, node_version))
        }))
    }

    /// Returns the data and the version in the reply to a read, or `None` if the node does not
    /// exist.
    pub(super) fn data_from_reply(
        &self,
        path: &str,
        reply: Option<Result<OpReply, ErrorCode>>,
    ) -> Result<Option<(Vec<u8>, i32)>, BackendError> {
        match reply {
            Some(Ok(OpReply::Data(data, version))) => Ok(Some((data, version))),
            Some(Err(code)) if code != ErrorCode::NO_NODE => {
                Err(code.into_backend_error(&self.connection.server, path))
            }
            _ => Ok(None),
        }
    }

    /// Returns the version of a record whose node is at `node_version`.
    pub(super) fn record_version(&self, scope_node: ScopeNode, node_version: i32) -> RecordVersion {
        RecordVersion(format!("{:x}/{}/{node_version}", self.id, scope_node.version).into())
    }

    /// Extracts the node's version from a record's version. Returns `None` if the record was read
    /// in another session, or before a deletion in the scope.
    pub(super) fn node_version(
        &self,
        scope_node: ScopeNode,
        version: &RecordVersion,
    ) -> Option<i32> {
        let node_version = version.0.rsplit('/').next()?.parse().ok()?;
        // After 2^32 writes the version wraps around to -1, which is `ANY_VERSION`.
        (node_version != ANY_VERSION && self.record_version(scope_node, node_version) == *version)
            .then_some(node_version)
    }
}

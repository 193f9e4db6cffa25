//! A connection to one ZooKeeper server. It logs in, pipelines calls and sends pings.
//!
//! Each connection has its own session, which owns no nodes and is left to expire when the
//! connection closes.

use std::{
    collections::VecDeque,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::BytesMut;
use parking_lot::Mutex;
use pawl_lock::{BackendError, backend::CallOutcome};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf},
    sync::{mpsc, oneshot},
    task::JoinSet,
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use super::{
    ZookeeperConfig,
    dial::{self, ByteStream, take_packet},
    errors::{self, ErrorCode},
    wire::{self, NodeAcl, OpReply, ZookeeperOp},
};
use crate::connection::manager::dial_step_timeout;

/// How many calls can be queued for sending before callers have to wait.
const QUEUE_CAPACITY: usize = 256;
/// The requested session timeout, in milliseconds. The server clamps it to its own limits.
const SESSION_TIMEOUT_MS: i32 = 30_000;

/// The reply or error code for each operation of a call, in order.
pub(super) type Replies = Vec<Result<OpReply, ErrorCode>>;

/// A connection to one server, with an established session.
pub(super) struct ZookeeperConnection {
    /// The server's `host:port`.
    pub(super) server: String,
    /// The paths from watch notifications. Each watch fires only once, so the number of watches
    /// bounds this queue.
    pub(super) changes: tokio::sync::Mutex<mpsc::UnboundedReceiver<String>>,
    calls: mpsc::Sender<PendingCall>,
    /// The error with which the server has ended the connection, if it has sent one.
    fatal_code: Arc<OnceLock<ErrorCode>>,
    _task: JoinSet<()>,
}

/// Operations that are sent together, and that the server executes in order.
struct PendingCall {
    ops: Vec<ZookeeperOp>,
    /// The replies that have arrived so far.
    replies: Replies,
    reply_tx: oneshot::Sender<Replies>,
}

/// The calls that are waiting for replies, oldest first, each with the xid (ZooKeeper's request id)
/// of its next reply.
type InFlightCalls = Mutex<VecDeque<(i32, PendingCall)>>;

impl ZookeeperConnection {
    /// Connects to `server`, opens a session and logs in. The connection cancels `closed` when it
    /// ends.
    pub(super) async fn open(
        server: &str,
        config: &ZookeeperConfig,
        closed: &CancellationToken,
    ) -> Result<Self, BackendError> {
        let mut handshake = Vec::new();
        let mut acl = NodeAcl::Open;
        wire::write_connect(&mut handshake, SESSION_TIMEOUT_MS);
        if let Some(login) = (config.login)()? {
            wire::write_auth(&mut handshake, &login.username, login.password.expose());
            acl = NodeAcl::Creator;
        }

        let tls = config.tls.as_ref().map(|tls| tls()).transpose()?;
        let dial_timeout = dial_step_timeout(config.servers.len());
        let mut stream = dial::open_stream(server, tls, &handshake, dial_timeout).await?;
        let mut input = BytesMut::new();
        let session_timeout_ms =
            dial::read_session_timeout(server, config.tls.is_some(), &mut *stream, &mut input)
                .await?;
        let ping_interval = Duration::from_millis(session_timeout_ms) / 3;

        let (calls, queue) = mpsc::channel(QUEUE_CAPACITY);
        let (changes_tx, changes) = mpsc::unbounded_channel();
        let (reader, writer) = tokio::io::split(stream);
        let mut task = JoinSet::new();
        let cancel_on_close = closed.clone().drop_guard();
        let fatal_code = Arc::new(OnceLock::new());
        let received_code = Arc::clone(&fatal_code);
        task.spawn(async move {
            let _cancel_on_close = cancel_on_close;
            let in_flight = InFlightCalls::default();
            tokio::select! {
                _ = send_loop(writer, queue, &in_flight, acl, ping_interval) => {}
                code = receive_loop(reader, input, &in_flight, changes_tx) => {
                    if let Some(code) = code {
                        received_code.get_or_init(|| code);
                    }
                }
            }
        });

        Ok(Self {
            server: server.to_owned(),
            changes: changes.into(),
            calls,
            fatal_code,
            _task: task,
        })
    }

    /// Sends `ops`, which must not be empty, and returns one reply for each. If the future is
    /// dropped, the operations may still take effect.
    pub(super) async fn call(&self, ops: Vec<ZookeeperOp>) -> Result<Replies, BackendError> {
        let (reply_tx, reply_rx) = oneshot::channel();
        let replies = Vec::with_capacity(ops.len());
        let call = PendingCall {
            ops,
            replies,
            reply_tx,
        };

        // If the connection has closed, the call is dropped along with `reply_tx`, so the receive
        // below fails.
        drop(self.calls.send(call).await);
        reply_rx.await.map_err(|_| self.closed_error())
    }

    /// Builds the error for a call whose replies did not all arrive before the connection ended.
    fn closed_error(&self) -> BackendError {
        match self.fatal_code.get() {
            // The code concerns the session, so its message names no path.
            Some(code) => code
                .into_backend_error(&self.server, "/")
                .with_outcome(CallOutcome::Unknown),
            None => errors::connection_lost(&self.server),
        }
    }
}

/// Sends queued calls, and a ping whenever there has been no call for `ping_interval`. Returns when
/// the connection closes.
async fn send_loop(
    mut writer: WriteHalf<Box<dyn ByteStream>>,
    mut queue: mpsc::Receiver<PendingCall>,
    in_flight: &InFlightCalls,
    acl: NodeAcl,
    ping_interval: Duration,
) -> Option<()> {
    let mut xid = 0;
    loop {
        let mut calls = Vec::new();
        let mut out = Vec::new();
        match timeout(ping_interval, queue.recv_many(&mut calls, QUEUE_CAPACITY)).await {
            Ok(0) => return None,
            Ok(_) => {}
            Err(_) => wire::write_ping(&mut out),
        }

        // Skip the calls that their callers have cancelled.
        for call in calls.into_iter().filter(|call| !call.reply_tx.is_closed()) {
            // Wrap around before the xid can overflow. Negative xids are reserved.
            xid %= i32::MAX / 2;
            let first_xid = xid;
            for op in &call.ops {
                wire::write_request(&mut out, xid, op, acl);
                xid += 1;
            }
            in_flight.lock().push_back((first_xid, call));
        }

        writer.write_all(&out).await.ok()?;
        writer.flush().await.ok()?;
    }
}

/// Passes replies to their calls, and watch notifications to `changes_tx`. Returns when the
/// connection is no longer usable, with the server's error if that is the cause.
async fn receive_loop(
    mut reader: ReadHalf<Box<dyn ByteStream>>,
    mut input: BytesMut,
    in_flight: &InFlightCalls,
    changes_tx: mpsc::UnboundedSender<String>,
) -> Option<ErrorCode> {
    loop {
        while let Some(packet) = take_packet(&mut input).ok()? {
            let mut body = &packet[..];
            let (xid, code) = wire::read_reply_header(&mut body).ok()?;
            match xid {
                wire::NOTIFICATION_XID => changes_tx
                    .send(wire::read_notification(&mut body).ok()?)
                    .ok()?,
                wire::PING_XID | wire::AUTH_XID => {}
                _ => dispatch_reply(&mut in_flight.lock(), xid, code, body)?,
            }
            if code.is_fatal_to_connection() {
                return Some(code);
            }
        }

        input.reserve(4_096);
        reader
            .read_buf(&mut input)
            .await
            .ok()
            .filter(|count| *count > 0)?;
    }
}

/// Adds a reply to the oldest call in flight, and completes the call with its last reply. Returns
/// `None` if the reply is out of order or malformed.
fn dispatch_reply(
    in_flight: &mut VecDeque<(i32, PendingCall)>,
    xid: i32,
    code: ErrorCode,
    mut body: &[u8],
) -> Option<()> {
    let (expected_xid, call) = in_flight
        .front_mut()
        .filter(|(expected_xid, _)| *expected_xid == xid)?;
    *expected_xid += 1;

    let reply = match code {
        ErrorCode::OK => call
            .ops
            .get(call.replies.len())?
            .read_reply(&mut body)
            .ok()?,
        code => Err(code),
    };
    call.replies.push(reply);

    if call.replies.len() == call.ops.len() {
        let (_, call) = in_flight.pop_front()?;
        // The caller may have cancelled the call.
        drop(call.reply_tx.send(call.replies));
    }
    Some(())
}

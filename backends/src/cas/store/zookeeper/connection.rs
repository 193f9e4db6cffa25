//! One connection to one server: its login, its calls in order, its pings. Its session owns nothing, and ends after it.

use std::{collections::VecDeque, time::Duration};

use bytes::BytesMut;
use parking_lot::Mutex;
use pawl_lock::BackendError;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf},
    sync::{mpsc, oneshot},
    task::JoinSet,
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use super::{
    ZookeeperConfig,
    dial::{self, Stream, take_packet},
    errors::{self, Code},
    wire::{self, Access, Op, Reply},
};

/// How many calls are queued for the socket before callers have to wait.
const QUEUE: usize = 256;
/// The timeout of the session in milliseconds. The server changes it to its own limits.
const SESSION: i32 = 30_000;

/// An answer or an error code for each operation of a call.
pub(super) type Replies = Vec<Result<Reply, Code>>;

/// A connection with a session.
pub(super) struct Connection {
    pub(super) server: String,
    /// The paths that watches reported. Each watch reports once, so there are no more of them than watches.
    pub(super) changes: tokio::sync::Mutex<mpsc::UnboundedReceiver<String>>,
    calls: mpsc::Sender<Call>,
    _task: JoinSet<()>,
}

/// Operations that leave in one piece, and are executed in their order.
struct Call {
    ops: Vec<Op>,
    replies: Replies,
    answer: oneshot::Sender<Replies>,
}

/// The calls whose answers are awaited, oldest first, with the xid of the next answer.
type Sent = Mutex<VecDeque<(i32, Call)>>;

impl Connection {
    pub(super) async fn open(
        server: &str,
        config: &ZookeeperConfig,
        left: &CancellationToken,
    ) -> Result<Self, BackendError> {
        let (mut out, mut access) = (Vec::new(), Access::Open);
        wire::connect(&mut out, SESSION);
        if let Some(login) = (config.login)()? {
            wire::login(&mut out, &login.username, login.password.expose());
            access = Access::Creator;
        }
        let tls = config.tls.as_ref().map(|tls| tls()).transpose()?;
        let mut stream = dial::open(server, tls, &out).await?;
        let mut input = BytesMut::new();
        let session = dial::receive_session(server, config.tls.is_some(), &mut *stream, &mut input);
        let ping = Duration::from_millis(session.await?) / 3;
        let (calls, queue) = mpsc::channel(QUEUE);
        let (changed, changes) = mpsc::unbounded_channel();
        let (reader, writer) = tokio::io::split(stream);
        let mut task = JoinSet::new();
        let ends = left.clone().drop_guard();
        task.spawn(async move {
            let _ends = ends;
            let sent = Sent::default();
            tokio::select! {
                _ = send(writer, queue, &sent, access, ping) => {}
                _ = receive(reader, input, &sent, changed) => {}
            }
        });
        Ok(Self {
            server: server.to_owned(),
            changes: changes.into(),
            calls,
            _task: task,
        })
    }

    /// Sends at least one operation, and returns an answer for each. If the future is dropped, they may still take effect.
    pub(super) async fn call(&self, ops: Vec<Op>) -> Result<Replies, BackendError> {
        let (answer, answered) = oneshot::channel();
        let replies = Vec::with_capacity(ops.len());
        // If the connection has ended, the call is dropped with its sender.
        drop(
            self.calls
                .send(Call {
                    ops,
                    replies,
                    answer,
                })
                .await,
        );
        answered.await.map_err(|_| errors::broken(&self.server))
    }
}

/// Sends calls, and a ping after each `pause` without one. Ends with the connection.
async fn send(
    mut writer: WriteHalf<Box<dyn Stream>>,
    mut queue: mpsc::Receiver<Call>,
    sent: &Sent,
    access: Access,
    pause: Duration,
) -> Option<()> {
    let mut xid = 0;
    loop {
        let (mut calls, mut out) = (Vec::new(), Vec::new());
        match timeout(pause, queue.recv_many(&mut calls, QUEUE)).await {
            Ok(0) => return None,
            Ok(_) => {}
            Err(_) => wire::ping(&mut out),
        }
        // A call whose caller has left need not have an effect.
        for call in calls.into_iter().filter(|call| !call.answer.is_closed()) {
            // Negative numbers have a meaning of their own.
            xid %= i32::MAX / 2;
            let first = xid;
            for op in &call.ops {
                wire::request(&mut out, xid, op, access);
                xid += 1;
            }
            sent.lock().push_back((first, call));
        }
        writer.write_all(&out).await.ok()?;
        writer.flush().await.ok()?;
    }
}

/// Passes on answers and notifications. Ends when the connection is of no more use.
async fn receive(
    mut reader: ReadHalf<Box<dyn Stream>>,
    mut input: BytesMut,
    sent: &Sent,
    changed: mpsc::UnboundedSender<String>,
) -> Option<()> {
    loop {
        while let Some(packet) = take_packet(&mut input).ok()? {
            let mut body = &packet[..];
            let (xid, code) = wire::read_head(&mut body).ok()?;
            match xid {
                wire::NOTIFICATION => changed
                    .send(wire::read_notification(&mut body).ok()?)
                    .ok()?,
                wire::PING | wire::AUTH => {}
                _ => reply(&mut sent.lock(), xid, code, body)?,
            }
            if code.ends_connection() {
                return None;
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

/// Adds an answer to the oldest call; `None` if it does not belong there.
fn reply(sent: &mut VecDeque<(i32, Call)>, xid: i32, code: Code, mut body: &[u8]) -> Option<()> {
    let (next, call) = sent.front_mut().filter(|(next, _)| *next == xid)?;
    *next += 1;
    let reply = match code {
        Code(0) => call.ops.get(call.replies.len())?.read(&mut body).ok()?,
        code => Err(code),
    };
    call.replies.push(reply);
    if call.replies.len() == call.ops.len() {
        let (_, call) = sent.pop_front()?;
        // The caller may have left.
        drop(call.answer.send(call.replies));
    }
    Some(())
}

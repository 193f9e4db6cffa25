//! Encodes the requests and decodes the replies of ZooKeeper's client protocol.
//!
//! Packets are length-prefixed and big-endian, as defined by `zookeeper.jute` in ZooKeeper 3.5.
//! Only the operations that locks need are implemented.
//!
//! The `zookeeper-client` crate is not suitable: its connection is a detached task with an
//! unbounded queue, it sends requests that their callers have cancelled, and it stays connected to
//! a server that responds to pings but not to requests. See
//! `docs/development/decisions/11-own-zookeeper-protocol.md`.

use bytes::Buf as _;

use super::errors::Code;

/// The maximum size of a reply, in bytes. The largest reply is the list of one shard's records.
pub(super) const MAX_PACKET: usize = 16 << 20;

/// The xid of a watch notification.
pub(super) const NOTIFICATION: i32 = -1;
/// The xid of a ping.
pub(super) const PING: i32 = -2;
/// The xid of an authentication request.
pub(super) const AUTH: i32 = -4;

/// The ACL that new nodes get.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Access {
    /// Anyone has all permissions.
    Open,
    /// The authenticated user has all permissions, and other users have none.
    Creator,
}

/// An operation on a node. A `version` of -1 matches any version.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Op {
    Create {
        path: String,
        data: Vec<u8>,
        /// Whether other users may read the node and create children under it, even with
        /// [`NodeAcl::Creator`].
        is_common: bool,
    },
    Delete {
        path: String,
        version: i32,
    },
    SetData {
        path: String,
        data: Vec<u8>,
        version: i32,
    },
    Check {
        path: String,
        version: i32,
    },
    /// Sets a watch for the next change of a node, including its creation. This is ZooKeeper's
    /// `exists`.
    Watch(String),
    GetData(String),
    Children(String),
    /// Makes the connected server catch up with the leader.
    Sync(String),
    /// Applies `Create`, `Delete`, `SetData` and `Check` operations atomically.
    Multi(Vec<Op>),
}

/// The reply to a successful operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Reply {
    Done,
    /// The leader's time of the write, in milliseconds since the Unix epoch.
    Written(i64),
    /// The data and the version of a node.
    Data(Vec<u8>, i32),
    Children(Vec<String>),
}

/// The received bytes do not follow the protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("an answer ends early or has a wrong length")]
pub(super) struct Garbled;

impl Op {
    const fn code(&self) -> i32 {
        match self {
            Self::Create { .. } => 1,
            Self::Delete { .. } => 2,
            Self::Watch(_) => 3,
            Self::GetData { .. } => 4,
            Self::SetData { .. } => 5,
            Self::Children { .. } => 8,
            Self::Sync { .. } => 9,
            Self::Check { .. } => 13,
            Self::Multi(_) => 14,
        }
    }

    fn write(&self, out: &mut Vec<u8>, acl: Access) {
        match self {
            Self::Create {
                path,
                data,
                is_common,
            } => {
                text(out, path);
                buffer(out, data);
                write_access(out, acl, *is_common);
                // The flags: 0 creates a persistent node.
                int(out, 0);
            }
            Self::Delete { path, version } | Self::Check { path, version } => {
                text(out, path);
                int(out, *version);
            }
            Self::SetData {
                path,
                data,
                version,
            } => {
                text(out, path);
                buffer(out, data);
                int(out, *version);
            }
            Self::Watch(path) | Self::GetData(path) | Self::Children(path) => {
                text(out, path);
                // The flag that sets a watch.
                out.push(u8::from(matches!(self, Self::Watch(_))));
            }
            Self::Sync(path) => text(out, path),
            Self::Multi(ops) => {
                for op in ops {
                    multi_header(out, op.code(), false);
                    op.write(out, acl);
                }
                multi_header(out, -1, true);
            }
        }
    }

    /// Decodes the body of the reply to this operation. The inner error is the code of a failed
    /// [`Op::Multi`].
    pub(super) fn read(&self, input: &mut &[u8]) -> Result<Result<Reply, Code>, Garbled> {
        Ok(Ok(match self {
            Self::Delete { .. } | Self::Check { .. } | Self::Watch(_) => Reply::Done,
            Self::Create { .. } | Self::Sync { .. } => {
                take_text(input)?;
                Reply::Done
            }
            Self::SetData { .. } => Reply::Written(take_stat(input)?.mtime_ms),
            Self::GetData { .. } => {
                Reply::Data(take_buffer(input)?.to_vec(), take_stat(input)?.version)
            }
            Self::Children { .. } => {
                let count = take_int(input)?;
                let names = (0..count).map(|_| take_text(input));
                Reply::Children(names.collect::<Result<_, _>>()?)
            }
            Self::Multi(ops) => return read_multi(ops, input),
        }))
    }
}

/// Decodes the reply to an [`Op::Multi`]. If one operation failed, every operation has an error
/// code, and the code of the one that failed is returned.
fn read_multi(ops: &[Op], input: &mut &[u8]) -> Result<Result<Reply, Code>, Garbled> {
    /// The code of an operation that was skipped because an earlier one failed.
    const NOT_TRIED: i32 = -2;

    let mut replies = Vec::with_capacity(ops.len());
    let mut first_error = None;
    for op in ops {
        let opcode = take_int(input)?;
        // Skip the rest of the header: the `done` flag and a copy of the error code.
        take(input, 5)?;

        if opcode == -1 {
            let error = take_int(input)?;
            if error != 0 && error != NOT_TRIED {
                first_error = first_error.or(Some(Code(error)));
            }
        } else if let Ok(reply) = op.read(input)? {
            replies.push(reply);
        }
    }

    Ok(match first_error {
        Some(code) => Err(code),
        None if replies.len() == ops.len() => Ok(Reply::Done),
        None => return Err(Garbled),
    })
}

/// Appends the packet for one operation.
pub(super) fn request(out: &mut Vec<u8>, xid: i32, op: &Op, acl: Access) {
    packet(out, |out| {
        int(out, xid);
        int(out, op.code());
        op.write(out, acl);
    });
}

/// Appends a ping, which keeps the session alive.
pub(super) fn ping(out: &mut Vec<u8>) {
    const PING_OPCODE: i32 = 11;

    packet(out, |out| {
        int(out, PING);
        int(out, PING_OPCODE);
    });
}

/// Appends an authentication request for the `digest` scheme.
pub(super) fn login(out: &mut Vec<u8>, username: &str, password: &str) {
    const AUTH_OPCODE: i32 = 100;

    packet(out, |out| {
        int(out, AUTH);
        int(out, AUTH_OPCODE);
        // The auth type, which is always 0.
        int(out, 0);
        text(out, "digest");
        buffer(out, format!("{username}:{password}").as_bytes());
    });
}

/// Appends the request for a new session.
pub(super) fn connect(out: &mut Vec<u8>, timeout_ms: i32) {
    packet(out, |out| {
        // The protocol version, and the last zxid that the client has seen.
        out.extend([0; 12]);
        int(out, timeout_ms);
        // An empty session id and password, because no earlier session is resumed.
        out.extend([0; 8]);
        buffer(out, &[0; 16]);
        // Do not accept a read-only server.
        out.push(0);
    });
}

/// Decodes the reply to a connect request, and returns the negotiated session timeout in
/// milliseconds.
pub(super) fn read_session(mut input: &[u8]) -> Result<u64, Garbled> {
    // Skip the protocol version.
    take_int(&mut input)?;
    let timeout = u64::try_from(take_int(&mut input)?);
    timeout.ok().filter(|timeout| *timeout > 0).ok_or(Garbled)
}

/// Decodes the header of a reply, and returns its xid and error code.
pub(super) fn read_head(input: &mut &[u8]) -> Result<(i32, Code), Garbled> {
    let xid = take_int(input)?;
    // Skip the zxid.
    take(input, 8)?;
    Ok((xid, Code(take_int(input)?)))
}

/// Decodes a watch notification, and returns the path of the node that changed.
pub(super) fn read_notification(input: &mut &[u8]) -> Result<String, Garbled> {
    // Skip the event type and the connection state.
    take(input, 8)?;
    take_text(input)
}

/// Appends whatever `write_body` writes, prefixed with its length.
fn packet(out: &mut Vec<u8>, write_body: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    int(out, 0);
    write_body(out);

    let length = length(out.len() - start - 4);
    out[start..start + 4].copy_from_slice(&length.to_be_bytes());
}

fn length(length: usize) -> i32 {
    // Every request is far smaller than 2 GiB.
    i32::try_from(length).unwrap_or(i32::MAX)
}

fn write_access(out: &mut Vec<u8>, acl: Access, is_shared: bool) {
    const ALL: i32 = 31;
    const READ_AND_CREATE: i32 = 5;

    let anyone = |permissions| (permissions, "world", "anyone");
    let creator = (ALL, "auth", "");
    let entries: &[_] = match (acl, is_shared) {
        (Access::Open, _) => &[anyone(ALL)],
        (Access::Creator, true) => &[creator, anyone(READ_AND_CREATE)],
        (Access::Creator, _) => &[creator],
    };

    int(out, length(entries.len()));
    for (permissions, scheme, id) in entries {
        int(out, *permissions);
        text(out, scheme);
        text(out, id);
    }
}

fn multi_header(out: &mut Vec<u8>, opcode: i32, is_done: bool) {
    int(out, opcode);
    out.push(u8::from(is_done));
    int(out, -1);
}

fn int(out: &mut Vec<u8>, value: i32) {
    out.extend_from_slice(&value.to_be_bytes());
}

fn buffer(out: &mut Vec<u8>, bytes: &[u8]) {
    int(out, length(bytes.len()));
    out.extend_from_slice(bytes);
}

fn text(out: &mut Vec<u8>, value: &str) {
    buffer(out, value.as_bytes());
}

fn take<'a>(input: &mut &'a [u8], count: usize) -> Result<&'a [u8], Garbled> {
    let (taken, rest) = input.split_at_checked(count).ok_or(Garbled)?;
    *input = rest;
    Ok(taken)
}

fn take_int(input: &mut &[u8]) -> Result<i32, Garbled> {
    let bytes = take(input, 4)?.try_into().map_err(|_| Garbled)?;
    Ok(i32::from_be_bytes(bytes))
}

/// Decodes a length-prefixed buffer. A length of -1 means null, which is returned as an empty
/// slice.
fn take_buffer<'a>(input: &mut &'a [u8]) -> Result<&'a [u8], Garbled> {
    match take_int(input)? {
        -1 => Ok(&[]),
        length => take(input, usize::try_from(length).map_err(|_| Garbled)?),
    }
}

fn take_text(input: &mut &[u8]) -> Result<String, Garbled> {
    let bytes = take_buffer(input)?.to_vec();
    String::from_utf8(bytes).map_err(|_| Garbled)
}

/// The fields of `Stat` in `zookeeper.jute` that Pawl uses.
struct Stat {
    mtime_ms: i64,
    version: i32,
}

fn take_stat(input: &mut &[u8]) -> Result<Stat, Garbled> {
    let mut fields = take(input, 68)?;
    // Skip czxid, mzxid and ctime.
    fields.advance(24);
    Ok(Stat {
        mtime_ms: fields.get_i64(),
        version: fields.get_i32(),
    })
}

#[cfg(test)]
mod tests;

//! Encodes the requests and decodes the replies of ZooKeeper's client protocol.
//!
//! Packets are length-prefixed and big-endian, as defined by `zookeeper.jute` in ZooKeeper 3.5.
//! Only the operations that locks need are implemented. An *xid* is the id that matches a reply to
//! its request, and a *zxid* is the id of a transaction in the ensemble.
//!
//! The `zookeeper-client` crate is not suitable: its connection is a detached task with an
//! unbounded queue, it sends requests that their callers have cancelled, and it stays connected to
//! a server that responds to pings but not to requests. See
//! `docs/development/decisions.md`.

use bytes::Buf as _;

use super::errors::ErrorCode;

/// The maximum size of a reply, in bytes. The largest reply is the list of one shard's records.
pub(super) const MAX_PACKET_BYTES: usize = 16 << 20;

/// The xid of a watch notification.
pub(super) const NOTIFICATION_XID: i32 = -1;
/// The xid of a ping.
pub(super) const PING_XID: i32 = -2;
/// The xid of an authentication request.
pub(super) const AUTH_XID: i32 = -4;

/// The expected version that matches any version of a node.
pub(super) const ANY_VERSION: i32 = -1;

/// Takes the place of an opcode within an [`ZookeeperOp::Multi`], in its terminating header and in
/// the header of an error.
const NO_OPCODE: i32 = -1;

/// The ACL that new nodes get.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum NodeAcl {
    /// Anyone has all permissions.
    Open,
    /// The authenticated user has all permissions, and other users have none.
    Creator,
}

/// An operation on a node. A `version` is the one that the node must have, or [`ANY_VERSION`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum ZookeeperOp {
    Create {
        path: String,
        data: Vec<u8>,
        /// Whether other users may read the node and create children under it, even with
        /// [`NodeAcl::Creator`].
        is_shared: bool,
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
    /// Reads the version of a node. This is `exists` without a watch.
    GetVersion(String),
    GetData(String),
    GetChildren(String),
    /// Makes the connected server catch up with the leader.
    Sync(String),
    /// Applies `Create`, `Delete`, `SetData` and `Check` operations atomically.
    Multi(Vec<ZookeeperOp>),
}

/// The reply to a successful operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum OpReply {
    Done,
    /// The leader's time of the write, in milliseconds since the Unix epoch.
    Written(i64),
    /// The data and the version of a node.
    Data(Vec<u8>, i32),
    Version(i32),
    Children(Vec<String>),
}

/// The received bytes do not follow the protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the response is truncated or has an invalid length")]
pub(super) struct DecodeError;

impl ZookeeperOp {
    const fn opcode(&self) -> i32 {
        match self {
            Self::Create { .. } => 1,
            Self::Delete { .. } => 2,
            Self::Watch(_) | Self::GetVersion(_) => 3,
            Self::GetData { .. } => 4,
            Self::SetData { .. } => 5,
            Self::GetChildren { .. } => 8,
            Self::Sync { .. } => 9,
            Self::Check { .. } => 13,
            Self::Multi(_) => 14,
        }
    }

    fn write_body(&self, out: &mut Vec<u8>, acl: NodeAcl) {
        match self {
            Self::Create {
                path,
                data,
                is_shared,
            } => {
                write_string(out, path);
                write_buffer(out, data);
                write_acl(out, acl, *is_shared);
                // The flags: 0 creates a persistent node.
                write_int(out, 0);
            }
            Self::Delete { path, version } | Self::Check { path, version } => {
                write_string(out, path);
                write_int(out, *version);
            }
            Self::SetData {
                path,
                data,
                version,
            } => {
                write_string(out, path);
                write_buffer(out, data);
                write_int(out, *version);
            }
            Self::Watch(path)
            | Self::GetVersion(path)
            | Self::GetData(path)
            | Self::GetChildren(path) => {
                write_string(out, path);
                // The flag that sets a watch.
                out.push(u8::from(matches!(self, Self::Watch(_))));
            }
            Self::Sync(path) => write_string(out, path),
            Self::Multi(ops) => {
                for op in ops {
                    write_multi_header(out, op.opcode());
                    op.write_body(out, acl);
                }
                write_multi_end(out);
            }
        }
    }

    /// Decodes the body of the reply to this operation. The inner error is the code of a failed
    /// [`ZookeeperOp::Multi`].
    pub(super) fn read_reply(
        &self,
        input: &mut &[u8],
    ) -> Result<Result<OpReply, ErrorCode>, DecodeError> {
        Ok(Ok(match self {
            Self::Delete { .. } | Self::Check { .. } | Self::Watch(_) => OpReply::Done,
            Self::Create { .. } | Self::Sync { .. } => {
                take_string(input)?;
                OpReply::Done
            }
            Self::SetData { .. } => OpReply::Written(take_stat(input)?.mtime_ms),
            Self::GetVersion(_) => OpReply::Version(take_stat(input)?.version),
            Self::GetData { .. } => {
                OpReply::Data(take_buffer(input)?.to_vec(), take_stat(input)?.version)
            }
            Self::GetChildren { .. } => {
                let count = take_int(input)?;
                let names = (0..count).map(|_| take_string(input));
                OpReply::Children(names.collect::<Result<_, _>>()?)
            }
            Self::Multi(ops) => return read_multi_reply(ops, input),
        }))
    }
}

/// Decodes the reply to an [`ZookeeperOp::Multi`]. If one operation failed, every operation has an
/// error code, and the code of the one that failed is returned.
fn read_multi_reply(
    ops: &[ZookeeperOp],
    input: &mut &[u8],
) -> Result<Result<OpReply, ErrorCode>, DecodeError> {
    /// The code of an operation that was skipped because an earlier one failed.
    const SKIPPED: i32 = -2;

    let mut replies = Vec::with_capacity(ops.len());
    let mut first_error = None;
    for op in ops {
        let opcode = take_int(input)?;
        // Skip the rest of the header: the `done` flag and a copy of the error code.
        take_bytes(input, 5)?;

        if opcode == NO_OPCODE {
            let error = take_int(input)?;
            if error != 0 && error != SKIPPED {
                first_error = first_error.or(Some(ErrorCode(error)));
            }
        } else if let Ok(reply) = op.read_reply(input)? {
            replies.push(reply);
        }
    }

    Ok(match first_error {
        Some(code) => Err(code),
        None if replies.len() == ops.len() => Ok(OpReply::Done),
        None => return Err(DecodeError),
    })
}

/// Appends the packet for one operation.
pub(super) fn write_request(out: &mut Vec<u8>, xid: i32, op: &ZookeeperOp, acl: NodeAcl) {
    write_packet(out, |out| {
        write_int(out, xid);
        write_int(out, op.opcode());
        op.write_body(out, acl);
    });
}

/// Appends a ping, which keeps the session alive.
pub(super) fn write_ping(out: &mut Vec<u8>) {
    const PING_OPCODE: i32 = 11;

    write_packet(out, |out| {
        write_int(out, PING_XID);
        write_int(out, PING_OPCODE);
    });
}

/// Appends an authentication request for the `digest` scheme.
pub(super) fn write_auth(out: &mut Vec<u8>, username: &str, password: &str) {
    const AUTH_OPCODE: i32 = 100;

    write_packet(out, |out| {
        write_int(out, AUTH_XID);
        write_int(out, AUTH_OPCODE);
        // The auth type, which is always 0.
        write_int(out, 0);
        write_string(out, "digest");
        write_buffer(out, format!("{username}:{password}").as_bytes());
    });
}

/// Appends the request for a new session.
pub(super) fn write_connect(out: &mut Vec<u8>, timeout_ms: i32) {
    write_packet(out, |out| {
        // The protocol version, and the last zxid that the client has seen.
        out.extend([0; 12]);
        write_int(out, timeout_ms);
        // An empty session id and password, because no earlier session is resumed.
        out.extend([0; 8]);
        write_buffer(out, &[0; 16]);
        // Do not accept a read-only server.
        out.push(0);
    });
}

/// Decodes the reply to a connect request, and returns the negotiated session timeout in
/// milliseconds.
pub(super) fn read_connect_reply(mut input: &[u8]) -> Result<u64, DecodeError> {
    // Skip the protocol version.
    take_int(&mut input)?;
    let timeout = u64::try_from(take_int(&mut input)?);
    timeout
        .ok()
        .filter(|timeout| *timeout > 0)
        .ok_or(DecodeError)
}

/// Decodes the header of a reply, and returns its xid and error code.
pub(super) fn read_reply_header(input: &mut &[u8]) -> Result<(i32, ErrorCode), DecodeError> {
    let xid = take_int(input)?;
    // Skip the zxid.
    take_bytes(input, 8)?;
    Ok((xid, ErrorCode(take_int(input)?)))
}

/// Decodes a watch notification, and returns the path of the node that changed.
pub(super) fn read_notification(input: &mut &[u8]) -> Result<String, DecodeError> {
    // Skip the event type and the connection state.
    take_bytes(input, 8)?;
    take_string(input)
}

/// Appends whatever `write_body` writes, prefixed with its length.
fn write_packet(out: &mut Vec<u8>, write_body: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    // A placeholder for the length, which is filled in below.
    write_int(out, 0);
    write_body(out);

    let length = wire_length(out.len() - start - 4);
    out[start..start + 4].copy_from_slice(&length.to_be_bytes());
}

fn wire_length(length: usize) -> i32 {
    // Every request is far smaller than 2 GiB.
    i32::try_from(length).unwrap_or(i32::MAX)
}

fn write_acl(out: &mut Vec<u8>, acl: NodeAcl, is_shared: bool) {
    const ALL: i32 = 31;
    const READ_AND_CREATE: i32 = 5;

    let anyone = |permissions| (permissions, "world", "anyone");
    let creator = (ALL, "auth", "");
    let entries: &[_] = match (acl, is_shared) {
        (NodeAcl::Open, _) => &[anyone(ALL)],
        (NodeAcl::Creator, true) => &[creator, anyone(READ_AND_CREATE)],
        (NodeAcl::Creator, _) => &[creator],
    };

    write_int(out, wire_length(entries.len()));
    for (permissions, scheme, id) in entries {
        write_int(out, *permissions);
        write_string(out, scheme);
        write_string(out, id);
    }
}

/// Appends the header of one operation within an [`ZookeeperOp::Multi`].
fn write_multi_header(out: &mut Vec<u8>, opcode: i32) {
    write_int(out, opcode);
    // The `done` flag, and an error code that requests do not use.
    out.push(0);
    write_int(out, -1);
}

/// Appends the header that terminates an [`ZookeeperOp::Multi`].
fn write_multi_end(out: &mut Vec<u8>) {
    write_int(out, NO_OPCODE);
    // The `done` flag, and an error code that requests do not use.
    out.push(1);
    write_int(out, -1);
}

fn write_int(out: &mut Vec<u8>, value: i32) {
    out.extend_from_slice(&value.to_be_bytes());
}

fn write_buffer(out: &mut Vec<u8>, bytes: &[u8]) {
    write_int(out, wire_length(bytes.len()));
    out.extend_from_slice(bytes);
}

fn write_string(out: &mut Vec<u8>, value: &str) {
    write_buffer(out, value.as_bytes());
}

fn take_bytes<'a>(input: &mut &'a [u8], count: usize) -> Result<&'a [u8], DecodeError> {
    let (taken, rest) = input.split_at_checked(count).ok_or(DecodeError)?;
    *input = rest;
    Ok(taken)
}

fn take_int(input: &mut &[u8]) -> Result<i32, DecodeError> {
    let bytes = take_bytes(input, 4)?.try_into().map_err(|_| DecodeError)?;
    Ok(i32::from_be_bytes(bytes))
}

/// Decodes a length-prefixed buffer. A length of -1 means null, which is returned as an empty
/// slice.
fn take_buffer<'a>(input: &mut &'a [u8]) -> Result<&'a [u8], DecodeError> {
    match take_int(input)? {
        -1 => Ok(&[]),
        length => take_bytes(input, usize::try_from(length).map_err(|_| DecodeError)?),
    }
}

fn take_string(input: &mut &[u8]) -> Result<String, DecodeError> {
    let bytes = take_buffer(input)?.to_vec();
    String::from_utf8(bytes).map_err(|_| DecodeError)
}

/// The fields of `Stat` in `zookeeper.jute` that Pawl uses.
struct Stat {
    mtime_ms: i64,
    version: i32,
}

fn take_stat(input: &mut &[u8]) -> Result<Stat, DecodeError> {
    const STAT_BYTES: usize = 68;

    let mut fields = take_bytes(input, STAT_BYTES)?;
    // Skip czxid, mzxid and ctime.
    fields.advance(24);
    Ok(Stat {
        mtime_ms: fields.get_i64(),
        version: fields.get_i32(),
    })
}

#[cfg(test)]
mod tests;

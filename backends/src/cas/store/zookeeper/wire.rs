//! ZooKeeper's client protocol: requests as bytes, answers as values.
//!
//! Packets are length-prefixed and big-endian, and follow `zookeeper.jute` of ZooKeeper 3.5. Only the operations that
//! locks need are here.
//!
//! The crate `zookeeper-client` does not fit: its connection is a detached task with an unbounded queue, it sends requests
//! whose callers have left, and it keeps a connection to a server that answers pings but no requests
//! (`docs/development/decisions/11-own-zookeeper-protocol.md`).

use bytes::Buf as _;

use super::errors::Code;

/// The most bytes of an answer. The largest one lists the records of one shard.
pub(super) const MAX_PACKET: usize = 16 << 20;

/// The xid of a watch notification.
pub(super) const NOTIFICATION: i32 = -1;
/// The xid of a ping.
pub(super) const PING: i32 = -2;
/// The xid of a login.
pub(super) const AUTH: i32 = -4;

/// Which access a new node allows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Access {
    /// Everything to everybody.
    Open,
    /// Everything to the user that is logged in, nothing to others.
    Creator,
}

/// One operation. A `version` of -1 matches every version.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Op {
    Create {
        path: String,
        data: Vec<u8>,
        /// Whether every user may read it and create nodes below it.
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
    /// Has the next change of a node reported, also its creation.
    Watch(String),
    GetData(String),
    Children(String),
    /// Makes the server that is asked catch up with the leader.
    Sync(String),
    /// All or nothing, of the first four kinds.
    Multi(Vec<Op>),
}

/// The answer to an operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Reply {
    Done,
    /// When the leader wrote the node, in milliseconds since 1970.
    Written(i64),
    /// The data of a node, and its version.
    Data(Vec<u8>, i32),
    Children(Vec<String>),
}

/// The bytes are not what the protocol says.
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

    fn write(&self, out: &mut Vec<u8>, access: Access) {
        match self {
            Self::Create {
                path,
                data,
                is_common,
            } => {
                text(out, path);
                buffer(out, data);
                write_access(out, access, *is_common);
                // It is persistent.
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
                out.push(u8::from(matches!(self, Self::Watch(_))));
            }
            Self::Sync(path) => text(out, path),
            Self::Multi(parts) => {
                for part in parts {
                    multi_header(out, part.code(), false);
                    part.write(out, access);
                }
                multi_header(out, -1, true);
            }
        }
    }

    /// Reads the answer.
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
            Self::Multi(parts) => return read_multi(parts, input),
        }))
    }
}

/// Reads the answers to the parts. If one failed, each has a code, and that of the failed one counts.
fn read_multi(parts: &[Op], input: &mut &[u8]) -> Result<Result<Reply, Code>, Garbled> {
    /// The code of a part that was not tried because an earlier one failed.
    const NOT_TRIED: i32 = -2;
    let (mut replies, mut failed) = (Vec::with_capacity(parts.len()), None);
    for part in parts {
        let code = take_int(input)?;
        take(input, 5)?;
        if code == -1 {
            let error = take_int(input)?;
            if error != 0 && error != NOT_TRIED {
                failed = failed.or(Some(Code(error)));
            }
        } else if let Ok(reply) = part.read(input)? {
            replies.push(reply);
        }
    }
    Ok(match failed {
        Some(code) => Err(code),
        None if replies.len() == parts.len() => Ok(Reply::Done),
        None => return Err(Garbled),
    })
}

/// A request, with its length.
pub(super) fn request(out: &mut Vec<u8>, xid: i32, op: &Op, access: Access) {
    packet(out, |out| {
        int(out, xid);
        int(out, op.code());
        op.write(out, access);
    });
}

/// A request that keeps the session alive.
pub(super) fn ping(out: &mut Vec<u8>) {
    packet(out, |out| {
        int(out, PING);
        int(out, 11);
    });
}

/// A login by name and password.
pub(super) fn login(out: &mut Vec<u8>, username: &str, password: &str) {
    packet(out, |out| {
        int(out, AUTH);
        int(out, 100);
        int(out, 0);
        text(out, "digest");
        buffer(out, format!("{username}:{password}").as_bytes());
    });
}

/// A request for a new session with this timeout in milliseconds.
pub(super) fn connect(out: &mut Vec<u8>, timeout: i32) {
    packet(out, |out| {
        // The version of the protocol, and the last transaction that was seen.
        out.extend([0; 12]);
        int(out, timeout);
        // No id and no password of an earlier session.
        out.extend([0; 8]);
        buffer(out, &[0; 16]);
        out.push(0);
    });
}

/// The timeout that the server gave the session, in milliseconds.
pub(super) fn read_session(mut input: &[u8]) -> Result<u64, Garbled> {
    take_int(&mut input)?;
    let timeout = u64::try_from(take_int(&mut input)?);
    timeout.ok().filter(|timeout| *timeout > 0).ok_or(Garbled)
}

/// The head of an answer: xid and error code.
pub(super) fn read_head(input: &mut &[u8]) -> Result<(i32, Code), Garbled> {
    let xid = take_int(input)?;
    take(input, 8)?;
    Ok((xid, Code(take_int(input)?)))
}

/// The path of the node that a watch reports.
pub(super) fn read_notification(input: &mut &[u8]) -> Result<String, Garbled> {
    take(input, 8)?;
    take_text(input)
}

fn packet(out: &mut Vec<u8>, body: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    int(out, 0);
    body(out);
    let length = length(out.len() - start - 4);
    out[start..start + 4].copy_from_slice(&length.to_be_bytes());
}

fn length(length: usize) -> i32 {
    // All requests are much smaller than 2 GiB.
    i32::try_from(length).unwrap_or(i32::MAX)
}

fn write_access(out: &mut Vec<u8>, access: Access, is_common: bool) {
    const ALL: i32 = 31;
    const READ_AND_CREATE: i32 = 5;
    let anyone = |rights| (rights, "world", "anyone");
    let creator = (ALL, "auth", "");
    let entries: &[_] = match (access, is_common) {
        (Access::Open, _) => &[anyone(ALL)],
        (Access::Creator, true) => &[creator, anyone(READ_AND_CREATE)],
        (Access::Creator, _) => &[creator],
    };
    int(out, length(entries.len()));
    for (rights, scheme, id) in entries {
        int(out, *rights);
        text(out, scheme);
        text(out, id);
    }
}

fn multi_header(out: &mut Vec<u8>, code: i32, is_done: bool) {
    int(out, code);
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

fn text(out: &mut Vec<u8>, text: &str) {
    buffer(out, text.as_bytes());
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

/// A length of -1 means that there is none, which is read as empty.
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
    // czxid, mzxid and ctime come first.
    fields.advance(24);
    Ok(Stat {
        mtime_ms: fields.get_i64(),
        version: fields.get_i32(),
    })
}

#[cfg(test)]
mod tests;

//! Connects to a sidecar, over TCP or a Unix socket.

use std::{
    io,
    net::{SocketAddr, TcpStream, ToSocketAddrs},
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    time::Duration,
};

use rustix::{
    io::{Errno, FdFlags, fcntl_setfd},
    net::{self, AddressFamily, SocketAddrUnix, SocketType},
};

use super::Socket;
use crate::clock;

/// The system calls take a timeout of zero for an error, or for no timeout.
const MIN_CONNECT_TIMEOUT: Duration = Duration::from_millis(1);

#[derive(Debug)]
pub(super) enum SidecarAddress {
    Tcp {
        host: String,
        resolved: Vec<SocketAddr>,
    },
    Unix(PathBuf),
}

pub(super) struct Connection<'a> {
    pub(super) socket: Socket,
    /// The value for the `Host` header.
    pub(super) host: &'a str,
    /// The value for `Pawl-Client-Port`. If the sidecar sees another port, there is a forwarder in
    /// between, whose death must not free the key (invariant: The work stops before the lock
    /// moves).
    pub(super) local_port: String,
}

impl SidecarAddress {
    pub(super) fn parse(url: &str) -> io::Result<Self> {
        if let Some(path) = url.strip_prefix("unix:") {
            return Ok(Self::Unix(path.into()));
        }

        let host = url
            .strip_prefix("http://")
            .ok_or_else(|| io::Error::other("unknown scheme"))?
            .trim_end_matches('/')
            .to_owned();
        let resolved = host.to_socket_addrs()?.collect();
        Ok(Self::Tcp { host, resolved })
    }

    /// Opens a new connection.
    pub(super) fn connect(&self, timeout: Duration) -> io::Result<Connection<'_>> {
        let (host, resolved) = match self {
            Self::Unix(path) => {
                let socket = connect_unix(path, timeout)?;
                return Ok(Connection {
                    local_port: format!("@{}", abstract_name(&socket).unwrap_or_default()),
                    socket,
                    host: "localhost",
                });
            }
            Self::Tcp { host, resolved } => (host, resolved),
        };

        // Try each resolved address until one accepts the connection.
        let timeout_at = clock::now().saturating_add(timeout);
        let mut result = Err(io::ErrorKind::AddrNotAvailable.into());
        for address in resolved {
            let timeout = clock::time_until(timeout_at).max(MIN_CONNECT_TIMEOUT);
            result = result.or_else(|_| TcpStream::connect_timeout(address, timeout));
        }

        let socket = result?;
        Ok(Connection {
            local_port: socket.local_addr()?.port().to_string(),
            socket: OwnedFd::from(socket).into(),
            host,
        })
    }
}

/// Connects to a Unix socket. `UnixStream::connect` would block for as long as the backlog is full.
pub(crate) fn connect_unix(path: &Path, timeout: Duration) -> io::Result<Socket> {
    let socket = Socket::from(net::socket(AddressFamily::UNIX, SocketType::STREAM, None)?);
    fcntl_setfd(&socket, FdFlags::CLOEXEC)?;
    socket.set_write_timeout(Some(timeout.max(MIN_CONNECT_TIMEOUT)))?;

    // This assigns an abstract name, which serves as a port (unix(7), "Autobind feature"). The
    // connection works without one too.
    #[cfg(target_os = "linux")]
    let _ = net::bind(&socket, &SocketAddrUnix::new_unnamed());

    match net::connect(&socket, &SocketAddrUnix::new(path)?) {
        Ok(()) => Ok(socket),
        Err(Errno::AGAIN) => Err(io::ErrorKind::TimedOut.into()),
        Err(error) => Err(error.into()),
    }
}

#[cfg(target_os = "linux")]
fn abstract_name(socket: &Socket) -> Option<String> {
    use std::os::linux::net::SocketAddrExt as _;

    let address = socket.local_addr().ok()?;
    Some(address.as_abstract_name()?.escape_ascii().to_string())
}

#[cfg(not(target_os = "linux"))]
const fn abstract_name(_: &Socket) -> Option<String> {
    None
}

//! Listeners for TCP addresses and Unix sockets.

use std::{
    fmt, fs, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
    task::{Context, Poll},
};

use tokio::net::{TcpListener, TcpSocket, UnixListener};

use super::Socket;
use crate::file_access::FileAccess;

/// How many connections the kernel queues until they are accepted.
const BACKLOG: u32 = 1024;
/// How many ephemeral ports to try in order to find one that is free on both IPv4 and IPv6.
const MAX_PORT_ATTEMPTS: usize = 16;

/// The address of a listener.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ListenAddress {
    /// An IP address and a TCP port.
    Tcp(SocketAddr),
    /// The path of a Unix socket.
    Unix(PathBuf),
}

impl fmt::Display for ListenAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => write!(f, "http://{address}"),
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

/// An address could not be bound.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address}: {source}")]
pub struct BindError {
    address: ListenAddress,
    source: io::Error,
}

/// A socket that accepts connections.
#[derive(Debug)]
pub(crate) enum Listener {
    Tcp {
        listener: TcpListener,
        address: SocketAddr,
    },
    Unix {
        listener: UnixListener,
        file: SocketFile,
    },
}

/// The file of a Unix socket. Dropping it removes the file, unless another socket has replaced it.
#[derive(Debug)]
pub(crate) struct SocketFile {
    path: PathBuf,
    inode: u64,
}

/// Listens on a TCP address. For 127.0.0.1 it also listens on `[::1]` with the same port, or logs a
/// message if the machine has no IPv6.
///
/// # Errors
/// Returns a [`BindError`] if `address` cannot be bound, or if the port is in use on `[::1]`.
pub(crate) fn listen_tcp(address: SocketAddr) -> Result<Vec<Listener>, BindError> {
    let bind_error = |address| {
        move |source| BindError {
            address: ListenAddress::Tcp(address),
            source,
        }
    };

    if address.ip() != IpAddr::V4(Ipv4Addr::LOCALHOST) {
        return Ok(vec![bind_tcp(address).map_err(bind_error(address))?]);
    }

    let mut attempts = 1;
    loop {
        let v4 = bind_tcp(address).map_err(bind_error(address))?;
        let port = v4.port().unwrap_or_default();
        let v6 = SocketAddr::new(Ipv6Addr::LOCALHOST.into(), port);
        match bind_tcp(v6) {
            Ok(v6) => return Ok(vec![v4, v6]),
            Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
                tracing::info!(%error, "IPv6 is not available; the API listens on 127.0.0.1 only");
                return Ok(vec![v4]);
            }
            // The ephemeral port is taken on IPv6, so try another.
            Err(_) if address.port() == 0 && attempts < MAX_PORT_ATTEMPTS => attempts += 1,
            Err(error) => return Err(bind_error(v6)(error)),
        }
    }
}

fn bind_tcp(address: SocketAddr) -> io::Result<Listener> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };

    // Without SO_REUSEADDR, the connections of a previous process would block the port after a
    // restart.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;

    let listener = socket.listen(BACKLOG)?;
    let address = listener.local_addr()?;
    Ok(Listener::Tcp { listener, address })
}

/// Listens on a Unix socket to which the users in `access` may connect. A stale socket from an
/// earlier process is replaced, but one that is in use is not.
///
/// # Errors
/// Returns a [`BindError`] if the path is in use, is not a socket, or cannot be created.
pub(crate) fn listen_unix(path: &Path, access: FileAccess) -> Result<Listener, BindError> {
    bind_unix(path, access).map_err(|source| BindError {
        address: ListenAddress::Unix(path.to_owned()),
        source,
    })
}

fn bind_unix(path: &Path, access: FileAccess) -> io::Result<Listener> {
    match fs::symlink_metadata(path) {
        Ok(existing) if !existing.file_type().is_socket() => {
            let problem = "the path exists and is not a socket";
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, problem));
        }
        Ok(_) if std::os::unix::net::UnixStream::connect(path).is_ok() => {
            let problem = "another process is already listening on it";
            return Err(io::Error::new(io::ErrorKind::AddrInUse, problem));
        }
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }

    // Bind to a temporary path and rename it, so that the socket never appears at `path` with the
    // wrong permissions.
    let temp_path = path.with_added_extension(std::process::id().to_string());
    let _ = fs::remove_file(&temp_path);
    let listener = UnixListener::bind(&temp_path)?;
    let mode = fs::Permissions::from_mode(access.socket_mode());
    let metadata = fs::set_permissions(&temp_path, mode)
        .and_then(|()| fs::rename(&temp_path, path))
        .and_then(|()| fs::symlink_metadata(path));

    match metadata {
        Ok(metadata) => {
            let path = path.to_owned();
            let inode = metadata.ino();
            let file = SocketFile { path, inode };
            Ok(Listener::Unix { listener, file })
        }
        Err(error) => {
            let _ = fs::remove_file(&temp_path);
            Err(error)
        }
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        let is_ours = |found: fs::Metadata| found.ino() == self.inode;
        if fs::symlink_metadata(&self.path).is_ok_and(is_ours) {
            // A failure only leaves a stale socket, which the next process replaces.
            let _ = fs::remove_file(&self.path);
        }
    }
}

impl Listener {
    /// Returns the address that the listener is bound to.
    pub(crate) fn address(&self) -> ListenAddress {
        match self {
            Self::Tcp { address, .. } => ListenAddress::Tcp(*address),
            Self::Unix { file, .. } => ListenAddress::Unix(file.path.clone()),
        }
    }

    /// Returns the TCP port, or `None` for a Unix socket.
    fn port(&self) -> Option<u16> {
        match self {
            Self::Tcp { address, .. } => Some(address.port()),
            Self::Unix { .. } => None,
        }
    }

    /// Polls for the next incoming connection.
    pub(crate) fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<Socket>> {
        match self {
            Self::Tcp { listener, .. } => listener.poll_accept(cx).map_ok(|(socket, _)| {
                // Responses are written in one piece, so Nagle's algorithm would only delay them. A
                // failure here costs nothing but that delay.
                let _ = socket.set_nodelay(true);
                Socket::Left(socket)
            }),
            Self::Unix { listener, .. } => listener
                .poll_accept(cx)
                .map_ok(|(socket, _)| Socket::Right(socket)),
        }
    }
}

#[cfg(test)]
mod tests;

//! The socket options with which TCP notices that a server is gone.

use std::{io, time::Duration};

#[cfg(target_os = "macos")]
use pawl_darwin::set_retransmission_timeout;
use rustix::net::sockopt;
use tokio::net::TcpStream;

/// How many keepalive probes may go unanswered before TCP closes the connection.
const KEEPALIVE_PROBES: u32 = 3;

/// The timeouts of a TCP connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TcpTimeouts {
    /// How long data may stay unacknowledged before TCP closes the connection.
    pub(crate) unacknowledged: Duration,
    /// How long a connection must be idle before TCP sends the first keepalive probe.
    pub(crate) keepalive_idle: Duration,
    /// The time between two keepalive probes.
    pub(crate) keepalive_interval: Duration,
}

impl TcpTimeouts {
    /// Sets the timeouts on a socket, and turns Nagle's algorithm off.
    pub(crate) fn apply(self, stream: &TcpStream) -> io::Result<()> {
        sockopt::set_tcp_nodelay(stream, true)?;
        sockopt::set_socket_keepalive(stream, true)?;
        sockopt::set_tcp_keepidle(stream, self.keepalive_idle)?;
        sockopt::set_tcp_keepintvl(stream, self.keepalive_interval)?;
        sockopt::set_tcp_keepcnt(stream, KEEPALIVE_PROBES)?;
        set_retransmission_timeout(stream, self.unacknowledged)
    }
}

#[cfg(target_os = "linux")]
fn set_retransmission_timeout(stream: &TcpStream, timeout: Duration) -> io::Result<()> {
    let millis = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
    Ok(sockopt::set_tcp_user_timeout(stream, millis)?)
}

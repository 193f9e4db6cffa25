//! Opens TCP connections, and sets the options with which TCP notices that a server is gone.

use std::{io, net::SocketAddr, time::Duration};

use futures::{StreamExt as _, stream::FuturesUnordered};
#[cfg(target_os = "macos")]
use pawl_darwin::set_retransmission_timeout;
use rustix::net::sockopt;
use tokio::{
    net::TcpStream,
    time::{sleep, timeout},
};

/// How many keepalive probes may go unanswered before TCP closes the connection.
const KEEPALIVE_PROBES: u32 = 3;

/// The timeout of a TCP connect, even if that of the dial is longer. The kernel retries less and
/// less often, so a longer wait would be slow to notice that the network is back.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long an address may stay silent before the next one is tried too (RFC 8305, section 5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Connects to the first of a host's addresses that accepts, or returns the last error. A silent
/// address only delays the next one. Cancel safe.
pub(crate) async fn connect(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
    timeout(CONNECT_TIMEOUT, connect_to_any(addresses)).await?
}

async fn connect_to_any(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
    let mut untried = addresses.iter().copied();
    let mut attempts = FuturesUnordered::new();
    let mut last_error = io::ErrorKind::AddrNotAvailable.into();

    loop {
        attempts.extend(untried.next().map(TcpStream::connect));
        tokio::select! {
            result = attempts.next() => match result {
                Some(Ok(stream)) => return Ok(stream),
                Some(Err(error)) => last_error = error,
                None => return Err(last_error),
            },
            () = sleep(ATTEMPT_DELAY), if untried.len() > 0 => {}
        }
    }
}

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

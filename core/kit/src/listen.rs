//! TCP listeners that work in IPv4, IPv6 and dual-stack pods.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use rustix::io::Errno;
use rustix::net::sockopt::set_ipv6_v6only;
use tokio::net::{TcpListener, TcpSocket};

/// The maximum number of connections that the kernel queues until they are accepted.
const BACKLOG: u32 = 1024;

/// Listens on `address`.
///
/// `[::]` also accepts IPv4 connections, regardless of the system's default, and falls back to
/// `0.0.0.0` on a system without IPv6. The same setting therefore works for IPv4, IPv6 and
/// dual-stack pods.
///
/// # Errors
/// Fails if the address cannot be bound.
///
/// # Panics
/// Panics if called outside a tokio runtime.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    bind(address).or_else(|error| match ipv4_fallback(address, &error) {
        Some(address) => {
            tracing::info!(%error, %address, "IPv6 is not available; falling back to IPv4");
            bind(address)
        }
        None => Err(error),
    })
}

fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };

    // Let a restarted process bind the port while the previous one's connections are in
    // `TIME_WAIT`.
    socket.set_reuseaddr(true)?;
    if is_unspecified_ipv6(address) {
        set_ipv6_v6only(&socket, false)?;
    }

    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Returns the IPv4 address to listen on instead, if `address` is `[::]` and `error` means that the
/// system has no IPv6.
fn ipv4_fallback(address: SocketAddr, error: &io::Error) -> Option<SocketAddr> {
    let is_ipv6_missing = [Errno::AFNOSUPPORT, Errno::ADDRNOTAVAIL]
        .iter()
        .any(|errno| error.raw_os_error() == Some(errno.raw_os_error()));

    (is_unspecified_ipv6(address) && is_ipv6_missing)
        .then(|| SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), address.port()))
}

fn is_unspecified_ipv6(address: SocketAddr) -> bool {
    address.ip() == IpAddr::V6(Ipv6Addr::UNSPECIFIED)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn both_families_reach_the_unspecified_ipv6_address() {
        let listener = listen("[::]:0".parse().unwrap()).unwrap();
        let port = listener.local_addr().unwrap().port();

        TcpStream::connect((Ipv4Addr::LOCALHOST, port))
            .await
            .unwrap();
        if listener.local_addr().unwrap().is_ipv6() {
            TcpStream::connect((Ipv6Addr::LOCALHOST, port))
                .await
                .unwrap();
        }
    }

    #[test]
    fn only_missing_ipv6_support_falls_back_to_ipv4() {
        let error = |errno: Errno| io::Error::from_raw_os_error(errno.raw_os_error());
        let fallback = |address: &str, errno| {
            ipv4_fallback(address.parse().unwrap(), &error(errno)).map(|found| found.to_string())
        };

        assert_eq!(
            fallback("[::]:4601", Errno::AFNOSUPPORT).as_deref(),
            Some("0.0.0.0:4601")
        );
        assert_eq!(fallback("[::]:4601", Errno::ADDRINUSE), None);
        assert_eq!(fallback("[::1]:4601", Errno::ADDRNOTAVAIL), None);
        assert_eq!(fallback("10.0.0.1:4601", Errno::ADDRNOTAVAIL), None);
    }
}

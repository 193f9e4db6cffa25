//! Free ports of the loopback interface for children.
//!
//! They are below the range of outgoing connections, so that none of this program's own connections can use a port
//! between its choice and the child's bind.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self as unix, UnixListener};

use crate::error::CommandError;

/// An address that is not in use. No demo on this machine gets it again while this process runs.
pub fn free_address() -> Result<SocketAddr, CommandError> {
    let mut candidates = (0..1000).map(|_| rand::random_range(20_000..32_000));
    let text = "no port from 20000 to 31999 is free on 127.0.0.1";
    candidates
        .find_map(reserve)
        .ok_or_else(|| CommandError::Failed(text.to_owned()))
}

fn reserve(port: u16) -> Option<SocketAddr> {
    let name = unix::SocketAddr::from_abstract_name(format!("pawl-demo-port-{port}")).ok()?;
    let reservation = UnixListener::bind_addr(&name).ok()?;
    let probe = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok()?;
    // The kernel releases an abstract socket when this process ends for any reason.
    std::mem::forget(reservation);
    probe.local_addr().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_reserved_only_once() {
        assert_eq!(reserve(free_address().unwrap().port()), None);
    }
}

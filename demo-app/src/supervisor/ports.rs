//! Finds free loopback ports for child processes.
//!
//! The ports are below the ephemeral range, so none of this program's outgoing connections can take
//! a port before the child binds it.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};

use crate::error::CommandError;

/// Returns a loopback address that is not in use. While this process runs, no other call on this
/// machine returns the same address.
pub fn free_address() -> Result<SocketAddr, CommandError> {
    let mut candidates = (0..1000).map(|_| rand::random_range(20_000..32_000));
    let message = "no port from 20000 to 31999 is free on 127.0.0.1";
    candidates
        .find_map(reserve)
        .ok_or_else(|| CommandError::Failed(message.to_owned()))
}

/// Reserves a free TCP port against other demo processes, by binding the UDP port with its number.
/// Returns `None` if the port is reserved or in use.
fn reserve(port: u16) -> Option<SocketAddr> {
    let reservation = UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).ok()?;
    let probe = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok()?;

    // Keep the reservation for the life of the process. The kernel closes the socket however the
    // process exits.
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

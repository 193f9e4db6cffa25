//! Allocates free ports on the loopback interface.

use std::{
    collections::HashSet,
    net::{Ipv4Addr, TcpListener},
};

use parking_lot::Mutex;
use rustix::net::{Shutdown, shutdown};

/// Returns a free port on 127.0.0.1 that this process has not handed out before.
///
/// Another process may bind the port first, so callers retry with a new port if their server exits
/// immediately.
///
/// # Panics
/// If no port is free.
pub fn free_port() -> u16 {
    static ALLOCATED: Mutex<Option<HashSet<u16>>> = Mutex::new(None);

    let mut allocated = ALLOCATED.lock();
    let allocated = allocated.get_or_insert_default();

    for _ in 0..1000 {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("loopback can be bound");
        let port = listener.local_addr().expect("the listener is bound").port();

        // A process that another test is starting has a copy of the listener until it calls `exec`.
        // On Linux, a shutdown frees the port despite that copy. Other systems return an error.
        let _ = shutdown(&listener, Shutdown::Both);

        if allocated.insert(port) {
            return port;
        }
    }

    panic!("there is no free port");
}

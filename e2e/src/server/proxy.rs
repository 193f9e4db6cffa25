//! A TCP proxy that injects faults.

use std::{
    collections::VecDeque,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU8, AtomicUsize, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::Notify,
    task::JoinSet,
    time::sleep,
};

/// The fault that a [`TcpProxy`] injects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum ProxyFault {
    /// Forwards all data.
    None = 0,
    /// Forwards requests, and closes the connection at the first byte of a response.
    CloseOnResponse = 1,
    /// Forwards requests and discards responses.
    DropResponses = 2,
    /// Permanently discards all data on the connections that are open when the fault is set. New
    /// connections are not affected.
    StallExisting = 3,
    /// Delays all data, including that of new connections. The data is delivered once the fault is
    /// cleared or replaced, as when a network recovers.
    DelayAll = 4,
    /// Delays requests and forwards responses.
    DelayRequests = 5,
    /// Forwards requests and delays responses.
    DelayResponses = 6,
    /// Delays all data on the connections that are open when the fault is set, until the fault is
    /// cleared or replaced. New connections are not affected.
    DelayExisting = 7,
}

/// A proxy in front of a loopback port. It stops when dropped.
pub struct TcpProxy {
    port: u16,
    shared: Arc<ProxyState>,
    _tasks: JoinSet<()>,
}

/// The direction in which data flows through the proxy.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DataDirection {
    Request,
    Response,
}

struct ProxyState {
    /// The ports that new connections go to in turn, starting with the first.
    upstreams: Mutex<VecDeque<u16>>,
    /// The current [`ProxyFault`], as its discriminant.
    fault: AtomicU8,
    /// How often [`ProxyFault::StallExisting`] has been set. A connection is stalled if this count
    /// has increased since it was opened.
    stall_count: AtomicUsize,
    /// How often [`ProxyFault::DelayExisting`] has been set. Used like `stall_count`.
    delay_count: AtomicUsize,
    accepted: AtomicUsize,
    open: AtomicUsize,
    forwarded_bytes: AtomicUsize,
    /// Notified to close all open connections.
    close: Notify,
    /// Notified when the fault changes.
    fault_changed: Notify,
    /// The decimal ports or other words to rewrite in responses, each with its replacement.
    port_rewrites: OnceLock<Vec<[String; 2]>>,
}

impl TcpProxy {
    /// Starts a proxy on the current runtime.
    ///
    /// # Panics
    /// If no port is free.
    pub async fn start(upstream: u16) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0))
            .await
            .expect("there is a free port");
        let port = listener.local_addr().expect("the listener is bound").port();

        let shared = Arc::new(ProxyState {
            upstreams: Mutex::new([upstream].into()),
            fault: AtomicU8::new(ProxyFault::None as u8),
            stall_count: AtomicUsize::new(0),
            delay_count: AtomicUsize::new(0),
            accepted: AtomicUsize::new(0),
            open: AtomicUsize::new(0),
            forwarded_bytes: AtomicUsize::new(0),
            close: Notify::new(),
            fault_changed: Notify::new(),
            port_rewrites: OnceLock::new(),
        });

        let mut tasks = JoinSet::new();
        tasks.spawn(accept(listener, Arc::clone(&shared)));

        Self {
            port,
            shared,
            _tasks: tasks,
        }
    }

    /// The port on 127.0.0.1 that clients connect to.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The number of connections accepted so far.
    pub fn accepted_count(&self) -> usize {
        self.shared.accepted.load(Ordering::Relaxed)
    }

    /// The number of connections that are open now.
    pub fn open_count(&self) -> usize {
        self.shared.open.load(Ordering::Relaxed)
    }

    /// The number of bytes forwarded so far, in both directions.
    pub fn forwarded_bytes(&self) -> usize {
        self.shared.forwarded_bytes.load(Ordering::Relaxed)
    }

    /// Rewrites port numbers in responses, given pairs of a port and its replacement.
    ///
    /// A client that discovers the servers' addresses from one of them then reaches all of them
    /// through proxies. Only the first call has an effect.
    ///
    /// Each read of up to 16 KiB is rewritten by itself, so an address that spans two reads is
    /// missed. That can happen in the slot map of a Redis Cluster with many ranges.
    ///
    /// # Panics
    /// If a port and its replacement differ in their number of digits.
    pub fn rewrite_ports(&self, ports: impl Iterator<Item = (u16, u16)>) {
        let ports = ports.map(|(port, replacement)| [port.to_string(), replacement.to_string()]);
        let ports: Vec<[String; 2]> = ports.collect();
        assert!(
            ports
                .iter()
                .all(|[port, replacement]| port.len() == replacement.len())
        );

        let _ = self.shared.port_rewrites.set(ports);
    }

    /// Replaces a word in responses, as a proxy does that makes up a server's id. Only the first
    /// call of this and [`Self::rewrite_ports`] has an effect. Both words must have one length.
    pub fn rewrite_word(&self, word: &str, replacement: &str) {
        let rewrite = [word, replacement].map(str::to_owned);
        let _ = self.shared.port_rewrites.set(vec![rewrite]);
    }

    /// Sends new connections to these ports in turn, starting with the first. There must be at
    /// least one. Open connections stay with their server.
    pub fn route_to(&self, upstreams: &[u16]) {
        *self.shared.upstreams.lock() = upstreams.iter().copied().collect();
    }

    /// Closes all open connections.
    pub fn close_connections(&self) {
        self.shared.close.notify_waiters();
    }

    /// Replaces the current fault. [`ProxyFault::StallExisting`] is the exception: it applies in
    /// addition to the current fault.
    pub fn set_fault(&self, fault: ProxyFault) {
        match fault {
            ProxyFault::StallExisting => {
                self.shared.stall_count.fetch_add(1, Ordering::Relaxed);
                return;
            }
            ProxyFault::DelayExisting => {
                self.shared.delay_count.fetch_add(1, Ordering::Relaxed);
            }
            _ => {}
        }

        self.shared.fault.store(fault as u8, Ordering::Relaxed);
        self.shared.fault_changed.notify_waiters();
    }
}

impl ProxyState {
    fn next_upstream(&self) -> u16 {
        let mut upstreams = self.upstreams.lock();
        let port = upstreams[0];
        upstreams.rotate_left(1);
        port
    }

    /// Waits while data in this direction is delayed.
    async fn wait_while_delayed(&self, direction: DataDirection) {
        let one_way = match direction {
            DataDirection::Request => ProxyFault::DelayRequests,
            DataDirection::Response => ProxyFault::DelayResponses,
        };

        loop {
            // Subscribe before checking the fault, so that no change is missed.
            let changed = self.fault_changed.notified();
            let fault = self.fault.load(Ordering::Relaxed);
            if fault != ProxyFault::DelayAll as u8 && fault != one_way as u8 {
                return;
            }
            changed.await;
        }
    }
}

async fn accept(listener: TcpListener, shared: Arc<ProxyState>) {
    let mut connections = JoinSet::new();
    while let Ok((client, _)) = listener.accept().await {
        shared.accepted.fetch_add(1, Ordering::Relaxed);
        let upstream = shared.next_upstream();
        if let Ok(server) = TcpStream::connect(("127.0.0.1", upstream)).await {
            connections.spawn(serve(client, server, Arc::clone(&shared)));
        }
        while connections.try_join_next().is_some() {}
    }
}

async fn serve(client: TcpStream, server: TcpStream, shared: Arc<ProxyState>) {
    // Disable Nagle's algorithm, so that the proxy adds no delay of its own.
    for stream in [&client, &server] {
        let _ = stream.set_nodelay(true);
    }

    let initial_stalls = shared.stall_count.load(Ordering::Relaxed);
    let initial_delays = shared.delay_count.load(Ordering::Relaxed);
    let (from_client, to_client) = client.into_split();
    let (from_server, to_server) = server.into_split();

    let forward_data =
        |from, to, direction| forward(from, to, &shared, initial_stalls, initial_delays, direction);
    shared.open.fetch_add(1, Ordering::Relaxed);
    tokio::select! {
        () = forward_data(from_client, to_server, DataDirection::Request) => {}
        () = forward_data(from_server, to_client, DataDirection::Response) => {}
        () = shared.close.notified() => {}
    }
    shared.open.fetch_sub(1, Ordering::Relaxed);
}

/// Forwards one direction of a connection, subject to the current fault.
///
/// `initial_stalls` and `initial_delays` are the proxy's counts when the connection was opened.
async fn forward(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    shared: &ProxyState,
    initial_stalls: usize,
    initial_delays: usize,
    direction: DataDirection,
) {
    let is_response = direction == DataDirection::Response;
    let mut buffer = vec![0; 16 * 1024];
    while let Ok(count) = from.read(&mut buffer).await {
        shared.wait_while_delayed(direction).await;
        let fault = shared.fault.load(Ordering::Relaxed);
        if count == 0 || (is_response && fault == ProxyFault::CloseOnResponse as u8) {
            return;
        }

        while shared.delay_count.load(Ordering::Relaxed) > initial_delays
            && shared.fault.load(Ordering::Relaxed) == ProxyFault::DelayExisting as u8
        {
            sleep(Duration::from_millis(5)).await;
        }

        let is_stalled = shared.stall_count.load(Ordering::Relaxed) > initial_stalls;
        if is_stalled || (is_response && fault == ProxyFault::DropResponses as u8) {
            continue;
        }

        if is_response && let Some(ports) = shared.port_rewrites.get() {
            replace_ports(&mut buffer[..count], ports);
        }
        shared.forwarded_bytes.fetch_add(count, Ordering::Relaxed);
        if to.write_all(&buffer[..count]).await.is_err() {
            return;
        }
    }
}

/// Replaces each port that appears as a whole word, not as part of a longer number or name.
///
/// A RESP integer is a port only if it follows the host. Otherwise it can be a hash slot.
fn replace_ports(data: &mut [u8], ports: &[[String; 2]]) {
    let mut offset = 0;
    while offset < data.len() {
        let length = data[offset..]
            .iter()
            .take_while(|byte| byte.is_ascii_alphanumeric())
            .count();
        let (before, rest) = data.split_at_mut(offset);
        let word = &mut rest[..length];

        let is_other_integer = before.ends_with(b"\n:") && !before.ends_with(b"127.0.0.1\r\n:");
        if !is_other_integer
            && let Some([_, replacement]) = ports.iter().find(|[port, _]| port.as_bytes() == word)
        {
            word.copy_from_slice(replacement.as_bytes());
        }
        offset += length + 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_replaced_only_as_whole_words() {
        let ports = [["40001".to_owned(), "50001".to_owned()]];
        for (response, expected) in [
            ("$5\r\n40001\r\n", "$5\r\n50001\r\n"),
            (
                "-MOVED 7 127.0.0.1:40001\r\n",
                "-MOVED 7 127.0.0.1:50001\r\n",
            ),
            ("127.0.0.1\r\n:40001", "127.0.0.1\r\n:50001"),
            (":1740001234\r\n$6\r\na40001", ":1740001234\r\n$6\r\na40001"),
        ] {
            let mut data = response.as_bytes().to_vec();
            replace_ports(&mut data, &ports);
            assert_eq!(String::from_utf8_lossy(&data), expected);
        }
    }

    #[test]
    fn a_hash_slot_with_the_number_of_a_port_is_not_replaced() {
        let slot_range =
            |port| format!("*3\r\n:15298\r\n:15298\r\n*2\r\n$9\r\n127.0.0.1\r\n:{port}\r\n");

        let mut data = slot_range(15298).into_bytes();
        replace_ports(&mut data, &[["15298".to_owned(), "50001".to_owned()]]);
        assert_eq!(String::from_utf8_lossy(&data), slot_range(50001));
    }
}

//! A TCP proxy that injects faults.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU8, AtomicUsize, Ordering},
    },
    time::Duration,
};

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
pub enum Fault {
    /// Forwards all data.
    None = 0,
    /// Forwards requests, and closes the connection at the first byte of a response.
    CutAnswers = 1,
    /// Forwards requests and discards responses.
    SwallowAnswers = 2,
    /// Permanently discards all data on the connections that are open when the fault is set. New
    /// connections are not affected.
    Stall = 3,
    /// Delays all data, including that of new connections. The data is delivered once the fault is
    /// cleared or replaced, as when a network recovers.
    HoldAll = 4,
    /// Delays requests and forwards responses.
    HoldRequests = 5,
    /// Forwards requests and delays responses.
    HoldAnswers = 6,
    /// Delays all data on the connections that are open when the fault is set, until the fault is
    /// cleared or replaced. New connections are not affected.
    Delay = 7,
}

/// A proxy in front of a loopback port. It stops when dropped.
pub struct Proxy {
    port: u16,
    shared: Arc<Shared>,
    _tasks: JoinSet<()>,
}

struct Shared {
    /// The current [`ProxyFault`], as its discriminant.
    fault: AtomicU8,
    /// How often [`ProxyFault::StallExisting`] has been set. A connection is stalled if this count
    /// has increased since it was opened.
    stalls: AtomicUsize,
    /// How often [`ProxyFault::DelayExisting`] has been set. Used like `stall_count`.
    delays: AtomicUsize,
    accepted: AtomicUsize,
    /// Notified to close all open connections.
    cut: Notify,
    /// Notified when the fault changes.
    changed: Notify,
    /// The ports to rewrite in responses, each with its replacement, as decimal strings.
    ports: OnceLock<Vec<[String; 2]>>,
}

impl Proxy {
    /// Starts a proxy on the current runtime.
    ///
    /// # Panics
    /// If no port is free.
    pub async fn start(upstream: u16) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0))
            .await
            .expect("there is a free port");
        let port = listener.local_addr().expect("the listener is bound").port();

        let shared = Arc::new(Shared {
            fault: AtomicU8::new(Fault::None as u8),
            stalls: AtomicUsize::new(0),
            delays: AtomicUsize::new(0),
            accepted: AtomicUsize::new(0),
            cut: Notify::new(),
            changed: Notify::new(),
            ports: OnceLock::new(),
        });

        let mut tasks = JoinSet::new();
        tasks.spawn(accept(listener, upstream, Arc::clone(&shared)));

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
    pub fn accepted(&self) -> usize {
        self.shared.accepted.load(Ordering::Relaxed)
    }

    /// Rewrites port numbers in responses, given pairs of a port and its replacement.
    ///
    /// A client that discovers the servers' addresses from one of them then reaches all of them
    /// through proxies. Only the first call has an effect.
    ///
    /// # Panics
    /// If a port and its replacement differ in their number of digits.
    pub fn rename(&self, ports: impl Iterator<Item = (u16, u16)>) {
        let ports = ports.map(|(port, by)| [port.to_string(), by.to_string()]);
        let ports: Vec<[String; 2]> = ports.collect();
        assert!(ports.iter().all(|[port, by]| port.len() == by.len()));

        let _ = self.shared.ports.set(ports);
    }

    /// Closes all open connections.
    pub fn cut(&self) {
        self.shared.cut.notify_waiters();
    }

    /// Replaces the current fault. [`ProxyFault::StallExisting`] is the exception: it applies in
    /// addition to the current fault.
    pub fn set(&self, fault: Fault) {
        match fault {
            Fault::Stall => {
                self.shared.stalls.fetch_add(1, Ordering::Relaxed);
                return;
            }
            Fault::Delay => {
                self.shared.delays.fetch_add(1, Ordering::Relaxed);
            }
            _ => {}
        }

        self.shared.fault.store(fault as u8, Ordering::Relaxed);
        self.shared.changed.notify_waiters();
    }
}

impl Shared {
    /// Waits while data in this direction is delayed.
    async fn passage(&self, are_answers: bool) {
        let one_way = if are_answers {
            Fault::HoldAnswers
        } else {
            Fault::HoldRequests
        };

        loop {
            // Subscribe before checking the fault, so that no change is missed.
            let changed = self.changed.notified();
            let fault = self.fault.load(Ordering::Relaxed);
            if fault != Fault::HoldAll as u8 && fault != one_way as u8 {
                return;
            }
            changed.await;
        }
    }
}

async fn accept(listener: TcpListener, upstream: u16, shared: Arc<Shared>) {
    let mut connections = JoinSet::new();
    while let Ok((client, _)) = listener.accept().await {
        shared.accepted.fetch_add(1, Ordering::Relaxed);
        if let Ok(server) = TcpStream::connect(("127.0.0.1", upstream)).await {
            connections.spawn(serve(client, server, Arc::clone(&shared)));
        }
        while connections.try_join_next().is_some() {}
    }
}

async fn serve(client: TcpStream, server: TcpStream, shared: Arc<Shared>) {
    // Disable Nagle's algorithm, so that the proxy adds no delay of its own.
    for stream in [&client, &server] {
        let _ = stream.set_nodelay(true);
    }

    let initial_stalls = shared.stalls.load(Ordering::Relaxed);
    let initial_delays = shared.delays.load(Ordering::Relaxed);
    let (from_client, to_client) = client.into_split();
    let (from_server, to_server) = server.into_split();

    tokio::select! {
        () = pass(from_client, to_server, &shared, initial_stalls, initial_delays, false) => {}
        () = pass(from_server, to_client, &shared, initial_stalls, initial_delays, true) => {}
        () = shared.cut.notified() => {}
    }
}

/// Forwards one direction of a connection, subject to the current fault.
///
/// `initial_stalls` and `initial_delays` are the proxy's counts when the connection was opened.
async fn pass(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    shared: &Shared,
    initial_stalls: usize,
    initial_delays: usize,
    are_answers: bool,
) {
    let mut buffer = vec![0; 16 * 1024];
    while let Ok(count) = from.read(&mut buffer).await {
        shared.passage(are_answers).await;
        let fault = shared.fault.load(Ordering::Relaxed);
        if count == 0 || (are_answers && fault == Fault::CutAnswers as u8) {
            return;
        }

        while shared.delays.load(Ordering::Relaxed) > initial_delays
            && shared.fault.load(Ordering::Relaxed) == Fault::Delay as u8
        {
            sleep(Duration::from_millis(5)).await;
        }

        let is_stalled = shared.stalls.load(Ordering::Relaxed) > initial_stalls;
        if is_stalled || (are_answers && fault == Fault::SwallowAnswers as u8) {
            continue;
        }

        if let (true, Some(ports)) = (are_answers, shared.ports.get()) {
            rename(&mut buffer[..count], ports);
        }
        if to.write_all(&buffer[..count]).await.is_err() {
            return;
        }
    }
}

/// Replaces each port that appears as a whole word, not as part of a longer number or name.
fn rename(data: &mut [u8], ports: &[[String; 2]]) {
    let mut at = 0;
    while at < data.len() {
        let length = data[at..]
            .iter()
            .take_while(|byte| byte.is_ascii_alphanumeric())
            .count();
        let word = &mut data[at..at + length];
        if let Some([_, by]) = ports.iter().find(|[port, _]| port.as_bytes() == word) {
            word.copy_from_slice(by.as_bytes());
        }
        at += length + 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_renamed_where_they_are_words() {
        let ports = [["40001".to_owned(), "50001".to_owned()]];
        for (answer, expected) in [
            ("$5\r\n40001\r\n", "$5\r\n50001\r\n"),
            (
                "-MOVED 7 127.0.0.1:40001\r\n",
                "-MOVED 7 127.0.0.1:50001\r\n",
            ),
            (":40001", ":50001"),
            (":1740001234\r\n$6\r\na40001", ":1740001234\r\n$6\r\na40001"),
        ] {
            let mut data = answer.as_bytes().to_vec();
            rename(&mut data, &ports);
            assert_eq!(String::from_utf8_lossy(&data), expected);
        }
    }
}

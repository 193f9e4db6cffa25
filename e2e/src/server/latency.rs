//! A proxy that adds latency, so that a test can count a client's round trips by timing them.

use std::{ops::AsyncFnMut, time::Duration};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::mpsc,
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};

/// The simulated round-trip time. It is much longer than the rest of a call takes, even on a busy
/// machine.
const ROUND_TRIP_TIME: Duration = Duration::from_millis(150);

/// The number of measurements. Only the fastest counts, because other processes share the machine.
const SAMPLE_COUNT: u32 = 8;

/// A proxy in front of a loopback port that delays its traffic. It stops when dropped.
pub struct LatencyProxy {
    port: u16,
    _tasks: JoinSet<()>,
}

impl LatencyProxy {
    /// Starts a proxy with the delay that [`count_round_trips`] assumes.
    pub async fn start(upstream: u16) -> Self {
        Self::start_with_delay(upstream, ROUND_TRIP_TIME).await
    }

    /// Starts a proxy on the current runtime that delays each response by `delay`.
    ///
    /// # Panics
    /// If no port is free.
    pub async fn start_with_delay(upstream: u16, delay: Duration) -> Self {
        Self::start_with_delays(upstream, Duration::ZERO, delay).await
    }

    /// Like [`Self::start_with_delay`], but also delays each request, as distance does.
    ///
    /// # Panics
    /// If no port is free.
    pub async fn start_with_delays(
        upstream: u16,
        request_delay: Duration,
        response_delay: Duration,
    ) -> Self {
        Self::launch(upstream, Duration::ZERO, request_delay, response_delay).await
    }

    /// Starts a proxy that only delays the start of each connection, as a slow handshake does.
    ///
    /// # Panics
    /// If no port is free.
    pub async fn start_with_first_delay(upstream: u16, delay: Duration) -> Self {
        Self::launch(upstream, delay, Duration::ZERO, Duration::ZERO).await
    }

    async fn launch(
        upstream: u16,
        first_delay: Duration,
        request_delay: Duration,
        response_delay: Duration,
    ) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0))
            .await
            .expect("there is a free port");
        let port = listener.local_addr().expect("the listener is bound").port();

        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                if let Ok(server) = TcpStream::connect(("127.0.0.1", upstream)).await {
                    // Otherwise Nagle's algorithm holds small writes back until the previous one is
                    // acknowledged.
                    for stream in [&client, &server] {
                        let _ = stream.set_nodelay(true);
                    }

                    let (from_client, to_client) = client.into_split();
                    let (from_server, to_server) = server.into_split();
                    connections.spawn(async move {
                        sleep(first_delay).await;
                        forward(from_client, to_server, request_delay).await;
                    });
                    connections.spawn(forward(from_server, to_client, response_delay));
                }
            }
        });

        Self {
            port,
            _tasks: tasks,
        }
    }

    /// The port on 127.0.0.1 that clients connect to.
    pub fn port(&self) -> u16 {
        self.port
    }
}

/// Counts the round trips that `operation` needs through a proxy from [`LatencyProxy::start`].
///
/// `operation` runs several times, and receives the index of each run.
pub async fn count_round_trips(mut operation: impl AsyncFnMut(u32)) -> usize {
    let mut shortest = Duration::MAX;
    // The first runs are slower, because they connect and prepare state that later runs reuse.
    for index in 0..SAMPLE_COUNT {
        let start = Instant::now();
        operation(index).await;
        shortest = shortest.min(start.elapsed());
    }

    usize::try_from(shortest.as_millis() / ROUND_TRIP_TIME.as_millis())
        .expect("the count fits in usize")
}

/// Forwards all data, each chunk `delay` after it was read.
async fn forward(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, delay: Duration) {
    let (sender, mut chunks) = mpsc::channel::<(Instant, Vec<u8>)>(1024);

    let read = async move {
        let mut buffer = vec![0; 16 * 1024];
        while let Ok(count) = from.read(&mut buffer).await {
            let chunk = (Instant::now() + delay, buffer[..count].to_vec());
            if count == 0 || sender.send(chunk).await.is_err() {
                return;
            }
        }
    };

    let write = async move {
        while let Some((due, chunk)) = chunks.recv().await {
            sleep_until(due).await;
            if to.write_all(&chunk).await.is_err() {
                return;
            }
        }
    };

    tokio::join!(read, write);
}

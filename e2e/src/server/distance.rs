//! A server that is far away, to count the round trips of a client by their time.

use std::{ops::AsyncFnMut, time::Duration};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::mpsc,
    task::JoinSet,
    time::{Instant, sleep_until},
};

/// The time of a round trip. It is much longer than all else that a call needs, also on a busy machine.
const ROUND_TRIP: Duration = Duration::from_millis(150);
/// How often a client is measured. The shortest time counts, because others use the machine too.
const MEASURED: u32 = 8;

/// A port of the loopback interface that leads to another one, with a delay. It ends when it is dropped.
pub struct Distance {
    port: u16,
    _tasks: JoinSet<()>,
}

impl Distance {
    /// Starts with the delay that [`round_trips`] counts.
    pub async fn to(upstream: u16) -> Self {
        Self::with_delay(upstream, ROUND_TRIP).await
    }

    /// Starts on the current runtime.
    ///
    /// # Panics
    /// If no port is free.
    pub async fn with_delay(upstream: u16, delay: Duration) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await;
        let listener = listener.expect("there is a free port");
        let port = listener.local_addr().expect("it is bound").port();
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                if let Ok(server) = TcpStream::connect(("127.0.0.1", upstream)).await {
                    // Otherwise small parts wait for a confirmation of the last one.
                    for stream in [&client, &server] {
                        let _ = stream.set_nodelay(true);
                    }
                    let (from_client, to_client) = client.into_split();
                    let (from_server, to_server) = server.into_split();
                    connections.spawn(pass(from_client, to_server, Duration::ZERO));
                    connections.spawn(pass(from_server, to_client, delay));
                }
            }
        });
        Self {
            port,
            _tasks: tasks,
        }
    }

    /// Its port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port
    }
}

/// How many round trips `calls` needs. Its argument is different each time.
pub async fn round_trips(mut calls: impl AsyncFnMut(u32)) -> usize {
    let mut shortest = Duration::MAX;
    // The first ones connect and prepare what later ones use.
    for number in 0..MEASURED {
        let start = Instant::now();
        calls(number).await;
        shortest = shortest.min(start.elapsed());
    }
    usize::try_from(shortest.as_millis() / ROUND_TRIP.as_millis()).expect("it is a small number")
}

/// Passes all data on, each part after its own delay.
async fn pass(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, delay: Duration) {
    let (sender, mut parts) = mpsc::channel::<(Instant, Vec<u8>)>(1024);
    let read = async move {
        let mut buffer = vec![0; 16 * 1024];
        while let Ok(count) = from.read(&mut buffer).await {
            let part = (Instant::now() + delay, buffer[..count].to_vec());
            if count == 0 || sender.send(part).await.is_err() {
                return;
            }
        }
    };
    let write = async move {
        while let Some((at, part)) = parts.recv().await {
            sleep_until(at).await;
            if to.write_all(&part).await.is_err() {
                return;
            }
        }
    };
    tokio::join!(read, write);
}

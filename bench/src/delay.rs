//! A TCP relay that adds latency without limiting throughput, by delaying every chunk of data by
//! the same time.

use std::{
    io::{self, Read as _, Write as _},
    net::{self, Ipv4Addr, SocketAddr},
    process::Stdio,
    thread,
    time::Duration,
};

use pawl_kit::clock::Clock;
use pawl_lock::Instant;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream, tcp::OwnedReadHalf, tcp::OwnedWriteHalf},
    process::{Child, Command},
    sync::mpsc,
    task::{JoinSet, spawn_blocking},
};

use crate::{Error, bench::median, compare::THINK_TIME, timer::PreciseTimer};

/// The maximum number of chunks in flight in each direction.
const MAX_CHUNKS_IN_FLIGHT: usize = 4096;

/// How many round trips the calibration measures at a time.
const CALIBRATION_PINGS: usize = 101;

/// How many times the calibration measures the relay's overhead. It uses the median.
const CALIBRATION_TRIALS: usize = 5;

/// Starts the relay in a child process, and returns its address and the process. `round_trip` is
/// the added latency of both directions together.
///
/// The relay's own system calls and wake-ups take time too. They are measured first, and subtracted
/// from the time that it waits.
pub(crate) async fn start(
    server: SocketAddr,
    round_trip: Duration,
) -> Result<(SocketAddr, Child), Error> {
    let trial_wait = round_trip / 2;
    let mut overheads = Vec::new();
    for _ in 0..CALIBRATION_TRIALS {
        let overhead = added_latency(trial_wait).await?.saturating_sub(trial_wait);
        overheads.push(overhead.as_secs_f64());
    }
    let wait = round_trip.saturating_sub(Duration::from_secs_f64(median(&mut overheads)));

    let added = added_latency(wait).await?;
    eprintln!("  The relay waits for {wait:.0?}, and adds {added:.0?} to a round trip.");
    spawn(server, wait).await
}

/// Returns by how much a relay that waits for `wait` lengthens the round trip to an echo server.
async fn added_latency(wait: Duration) -> Result<Duration, Error> {
    let listener = net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let direct = listener.local_addr()?;
    let (relayed, _relay) = spawn(direct, wait).await?;

    // The server ends after the two connections below.
    thread::spawn(move || {
        for connection in listener.incoming().take(2).flatten() {
            let _ = io::copy(&mut &connection, &mut &connection);
        }
    });

    let direct = spawn_blocking(move || median_round_trip(direct)).await??;
    let relayed = spawn_blocking(move || median_round_trip(relayed)).await??;
    Ok(relayed.saturating_sub(direct))
}

fn median_round_trip(echo_server: SocketAddr) -> io::Result<Duration> {
    let clock = Clock::system();
    let mut connection = net::TcpStream::connect(echo_server)?;
    connection.set_nodelay(true)?;

    let mut times = Vec::new();
    for _ in 0..CALIBRATION_PINGS {
        thread::sleep(THINK_TIME);
        let start = clock.now();
        connection.write_all(&[0])?;
        connection.read_exact(&mut [0])?;
        times.push(clock.now().saturating_since(start).as_secs_f64());
    }

    Ok(Duration::from_secs_f64(median(&mut times)))
}

async fn spawn(server: SocketAddr, round_trip: Duration) -> Result<(SocketAddr, Child), Error> {
    let mut process = Command::new(std::env::current_exe()?)
        .args(["delay", &server.to_string()])
        .arg(round_trip.as_micros().to_string())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;

    let output = process.stdout.take().ok_or("the relay has no output")?;
    let mut line = String::new();
    BufReader::new(output).read_line(&mut line).await?;
    Ok((line.trim().parse()?, process))
}

/// Prints the address that it listens on, and then relays connections to `server` until the process
/// is killed.
pub async fn serve(server: SocketAddr, round_trip: Duration) -> Result<(), Error> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    println!("{}", listener.local_addr()?);

    let mut connections = JoinSet::new();
    loop {
        let (caller, _) = listener.accept().await?;
        connections.spawn(async move {
            // An error means that one side closed the connection.
            let _ = relay(caller, server, round_trip / 2).await;
        });
        while connections.try_join_next().is_some() {}
    }
}

async fn relay(caller: TcpStream, server: SocketAddr, delay: Duration) -> Result<(), Error> {
    let server = TcpStream::connect(server).await?;
    caller.set_nodelay(true)?;
    server.set_nodelay(true)?;

    let (from_caller, to_caller) = caller.into_split();
    let (from_server, to_server) = server.into_split();
    tokio::try_join!(
        forward(from_caller, to_server, delay),
        forward(from_server, to_caller, delay)
    )?;
    Ok(())
}

/// Copies data in one direction, writing each chunk `delay` after it was read.
async fn forward(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    delay: Duration,
) -> Result<(), Error> {
    let clock = Clock::system();
    let (sender, mut chunks) = mpsc::channel::<(Instant, Vec<u8>)>(MAX_CHUNKS_IN_FLIGHT);

    let read = async {
        loop {
            let mut chunk = Vec::with_capacity(16 * 1024);
            if from.read_buf(&mut chunk).await? == 0 {
                drop(sender);
                return Ok(());
            }
            let due = clock.now().saturating_add(delay);
            sender.send((due, chunk)).await?;
        }
    };

    let write = async {
        let timer = PreciseTimer::default();
        while let Some((due, chunk)) = chunks.recv().await {
            timer.wait(due.saturating_since(clock.now())).await?;
            to.write_all(&chunk).await?;
        }
        to.shutdown().await?;
        Ok::<_, Error>(())
    };

    tokio::try_join!(read, write)?;
    Ok(())
}

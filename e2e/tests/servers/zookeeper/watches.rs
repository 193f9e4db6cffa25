//! A test with a watch that the server refuses, as it may do when it throttles requests.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use pawl_e2e::harness::{AcquireRequestExt as _, is_wakeup, wait_for};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, copy},
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

use super::fixture::{attempt, shared_server, spawn_backend_at, unique_scope};

/// Forwards a connection, but makes the server refuse the first watch, with a zero in its path.
async fn forward(mut client: TcpStream, was_refused: Arc<AtomicBool>) -> std::io::Result<()> {
    let mut server = TcpStream::connect(("127.0.0.1", shared_server().port())).await?;
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();

    let requests = async {
        while let Ok(length) = from_client.read_u32().await {
            let mut packet = vec![0; length as usize];
            from_client.read_exact(&mut packet).await?;

            // An `exists` request has its xid, the opcode 3, the path, and the flag for a watch.
            if let [_, _, _, _, 0, 0, 0, 3, .., end_of_path, 1] = packet.as_mut_slice()
                && !was_refused.swap(true, Ordering::Relaxed)
            {
                *end_of_path = 0;
            }
            let framed = [&length.to_be_bytes(), packet.as_slice()].concat();
            to_server.write_all(&framed).await?;
        }
        Ok(())
    };
    tokio::select! {
        result = requests => result,
        result = copy(&mut from_server, &mut to_client) => result.map(drop),
    }
}

#[tokio::test]
async fn a_refused_watch_is_requested_again() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy_port = listener.local_addr().unwrap().port();
    let was_refused = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&was_refused);
    let mut proxy = JoinSet::new();
    proxy.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((client, _)) = listener.accept().await {
            connections.spawn(forward(client, Arc::clone(&flag)));
        }
    });

    let scope = unique_scope();
    let holder = spawn_backend_at(shared_server().port(), &scope);
    let waiter = spawn_backend_at(proxy_port, &scope);
    let hold = attempt();
    let granted = holder.expect_granted(&hold).await;
    waiter.expect_busy(&attempt().queued()).await;
    wait_for("the first watch")
        .until(async || was_refused.load(Ordering::Relaxed))
        .await;

    // This call comes after the read that accompanies the watch, which must not see the release.
    waiter.inspect(&hold.key).await;
    holder.expect_released(&hold, granted.token).await;
    waiter
        .expect_event(|event| is_wakeup(event, &hold.key))
        .await;
}

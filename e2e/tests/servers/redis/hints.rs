//! Tests of messages from a user who can publish and subscribe, but has no access to Pawl's keys.

use pawl_e2e::harness::{AcquireRequestExt as _, wait_for};
use pawl_lock::backend::BackendEvent;
use tokio::{
    io::{self, AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

use super::fixture::{KEY, attempt, open_backend_at, start_server};

/// Proxies connections to a Redis server. On the second connection, the reply to `SUBSCRIBE` is
/// held back, and then sent in one packet with the first message.
async fn run_coalescing_proxy(listener: TcpListener, server_port: u16) -> io::Result<()> {
    let mut connections = JoinSet::new();
    loop {
        let (client, _) = listener.accept().await?;
        let server = TcpStream::connect(("127.0.0.1", server_port)).await?;
        let should_coalesce = connections.len() == 1;
        connections.spawn(forward(client, server, should_coalesce));
    }
}

async fn forward(
    mut client: TcpStream,
    mut server: TcpStream,
    should_coalesce: bool,
) -> io::Result<()> {
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();

    let responses = async {
        let mut packet = Vec::with_capacity(64 * 1024);
        while from_server.read_buf(&mut packet).await? > 0 {
            let text = String::from_utf8_lossy(&packet);
            let is_lone_reply = text.contains("\nsubscribe\r") && text.ends_with(":1\r\n");
            if !(should_coalesce && is_lone_reply) {
                to_client.write_all(&packet).await?;
                packet.clear();
            }
        }
        Ok(())
    };

    tokio::select! {
        result = io::copy(&mut from_client, &mut to_server) => result.map(drop),
        result = responses => result,
    }
}

/// The real handover may have been published while there was no connection, and with it the id. The
/// engine trusts that id until it learns of the resync, so no message may arrive before then.
#[tokio::test]
async fn a_handover_that_arrives_with_a_new_subscription_is_dropped() {
    let server = start_server(&[]);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut waiter = open_backend_at(format!("redis://{}", listener.local_addr().unwrap()));
    let mut proxy = JoinSet::new();
    proxy.spawn(run_coalescing_proxy(listener, server.port()));

    let queued = attempt().queued();
    waiter.start_background_task();
    waiter.inspect(&queued.key).await;
    let [channel]: [String; 1] = server.run(&["PUBSUB", "CHANNELS"]);

    let holder = open_backend_at(server.url());
    let held = attempt();
    let token = holder.expect_granted(&held).await.token;
    waiter.expect_busy(&queued).await;

    let forged = format!("G {} 0 77 - 0 {KEY}", queued.hold);
    let publish_forgery = || server.run::<u32>(&["PUBLISH", &channel, &forged]);
    server.kill_clients();
    wait_for("the new subscription to receive the forgery")
        .until(async || publish_forgery() == 1)
        .await;
    waiter
        .expect_event(|event| *event == BackendEvent::Resync)
        .await;
    waiter.inspect(&queued.key).await;
    assert_eq!(waiter.events(), [BackendEvent::Resync]);

    // Later handovers are direct again.
    let handed_over = |event: &BackendEvent| match event {
        BackendEvent::Granted { hold, granted, .. } if *hold == queued.hold => Some(granted.token),
        _ => None,
    };
    holder.inspect(&held.key).await;
    holder.expect_released(&held, token).await;
    waiter
        .expect_event(|event| handed_over(event) > Some(token))
        .await;

    // The forgery was well formed.
    publish_forgery();
    waiter
        .expect_event(|event| handed_over(event).is_some_and(|token| token.millis() == 77))
        .await;
}

mod essential {
    use pawl_e2e::{
        harness::{TIMEOUT, wait_for},
        server::redis::RedisServer,
        sidecar::{
            SidecarProcess,
            requests::{PendingRequest, acquire, call, send_request},
        },
    };
    use pawl_lock::HoldId;
    use serde_json::json;

    use crate::redis::fixture::start_server;

    /// Requests the key `k`, and returns once the request has a queue entry.
    async fn join_queue(server: &RedisServer, pod: &SidecarProcess, body: &str) -> PendingRequest {
        let request = send_request(pod.api, "POST", &SidecarProcess::lock_path("k"), body);
        wait_for("the queue entry")
            .until(async || server.run::<u32>(&["ZCARD", "pawl:{e2e/test|k}:e"]) > 0)
            .await;
        request
    }

    #[tokio::test]
    async fn overhearing_a_handover_does_not_help_to_forge_the_next() {
        let server = start_server(&["user other on >secret ~other:* &* +@all -@dangerous"]);
        let spec = json!({"backend": server.backend()});
        let holder = SidecarProcess::start(&spec).await;
        let waiter = SidecarProcess::start(&spec).await;

        let stranger = redis::Client::open(server.url().replace("//", "//other:secret@")).unwrap();
        let mut listening = stranger.get_connection().unwrap();
        let mut messages = listening.as_pubsub();
        messages.set_read_timeout(Some(TIMEOUT)).unwrap();
        messages.psubscribe("pawl:*").unwrap();

        // The stranger overhears a real handover.
        let (lease, _) = acquire(&holder, "k", "").await;
        let waiting = join_queue(&server, &waiter, r#"{"wait":"20s"}"#).await;
        call(&holder, "DELETE", &lease, "").await;
        let granted = waiting.response().await;
        let (channel, overheard) = loop {
            let message = messages.get_message().unwrap();
            let hint: String = message.get_payload().unwrap();
            if let Some(fields) = hint.strip_prefix("G ") {
                let id = HoldId::parse(&fields[..32]).unwrap();
                break (message.get_channel_name().to_owned(), id.bits());
            }
        };

        let lease = format!("/v1/leases/{}", granted.body["leaseId"].as_str().unwrap());
        call(&waiter, "DELETE", &lease, "").await;
        let (lease, _) = acquire(&holder, "k", r#"{"wait":"20s"}"#).await;
        let waiting = join_queue(&server, &waiter, r#"{"wait":"2s"}"#).await;

        // It counts on from that id, in both halves of its lower bits. It also lies to the holder.
        let mut forged = redis::pipe();
        for (slots, attempts) in [(0, 0), (0, 1), (0, 2), (1, 0), (2, 0)] {
            let id = HoldId::from_bits(overheard + (slots << 32) + attempts);
            forged.publish(&channel, format!("G {id} 0 77 - 0 k"));
        }
        for other in server.run::<Vec<String>>(&["PUBSUB", "CHANNELS"]) {
            forged.publish(&other, format!("W x {} k", u64::MAX));
            forged.publish(&other, "T k");
        }
        forged
            .exec(&mut stranger.get_connection().unwrap())
            .unwrap();

        let refused = waiting.response().await;
        assert_eq!(refused.status, 423, "{refused:?}");
        assert_eq!(call(&holder, "GET", &lease, "").await.status, 200);
    }
}

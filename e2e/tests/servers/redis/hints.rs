//! Tests of messages from a user who can publish and subscribe, but has no access to Pawl's keys.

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
        let spec = json!({"backend": {"redis": {"url": server.url()}}});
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

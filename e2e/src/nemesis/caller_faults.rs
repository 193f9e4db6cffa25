//! Faults that send their own requests to a sidecar, in addition to those of the workers.

use std::time::Duration;

use hyper::{Method, StatusCode};
use tokio::{
    io::AsyncWriteExt as _,
    net::TcpStream,
    task::{JoinSet, block_in_place},
    time::{Instant, sleep},
};

use super::{
    harness::{BackendServers, NemesisHarness},
    operation::PLAIN_POLICY,
    round::RoundContext,
};
use crate::{
    history::HistoryEvent,
    http::{GrantedLease, HttpConnection, HttpError},
};

impl NemesisHarness {
    /// Tests that a lease survives the reset of one of two connections that received its grant.
    ///
    /// Sends the same acquire on two connections with one `Idempotency-Key`, resets the first, and
    /// then holds the lease for longer than a ttl without sending a request.
    pub(super) async fn reset_caller(
        &self,
        context: &RoundContext,
        sidecar: usize,
    ) -> Result<(), HttpError> {
        let address = self.pods[sidecar].sidecar.api;
        let lease = context.next_lease_number();
        let key = format!("reset-{:x}", rand::random::<u64>());
        let path = format!("/v1/locks/{PLAIN_POLICY}/{key}");
        let acquire = HistoryEvent::Acquire {
            keys: vec![key.clone()],
            is_shared: false,
            is_try: false,
            permits: None,
            is_auto_renewed: true,
            occurrence: None,
        };
        context.record(sidecar, lease, acquire);

        // The first connection waits until its response arrives, but never reads it.
        let sent_at = context.now();
        let mut unread = TcpStream::connect(address).await?;
        let request = format!(
            "POST {path} HTTP/1.1\r\nHost: {address}\r\nIdempotency-Key: {key}\r\nContent-Length: 0\r\n\r\n"
        );
        unread.write_all(request.as_bytes()).await?;
        unread.peek(&mut [0]).await?;

        // The second connection repeats the request and receives the same grant.
        let mut caller = HttpConnection::open(address).await?;
        let (_, grant) = caller
            .send_idempotent(Method::POST, &path, "", &key)
            .await?;
        let GrantedLease { id, token, .. } =
            GrantedLease::parse(&grant).ok_or("the acquire was refused")?;
        let grant = serde_json::from_slice(&grant)?;
        let expiry = context
            .expiry_from_response(sent_at, &grant)
            .ok_or("the grant has no expiry")?;
        context.record(
            sidecar,
            lease,
            HistoryEvent::Granted {
                tokens: vec![(key, token)],
                ttl_ms: grant["ttlMs"].as_u64().ok_or("the grant has no ttl")?,
                expiry,
            },
        );

        // The kernel resets a connection that is closed with unread data.
        drop(unread);
        sleep(self.backend.ttl().mul_f32(1.25)).await;

        context.record(sidecar, lease, HistoryEvent::Release);
        let (status, _) = caller
            .send(Method::DELETE, &format!("/v1/leases/{id}"), "")
            .await?;

        // The lease has reached none of its own limits, so any loss is a failure. It is recorded
        // with a reason that the checker treats as one.
        let lost = HistoryEvent::Lost {
            reason: "expired".to_owned(),
        };
        context.record(
            sidecar,
            lease,
            if status == StatusCode::GONE {
                lost
            } else {
                HistoryEvent::Released
            },
        );

        Ok(())
    }

    /// Repeatedly pauses the replica for 50 ms, while 200 callers send acquires that each wait for
    /// the replica's acknowledgement. Does nothing unless the backend is Sentinel.
    pub(super) async fn delay_replica(&self, sidecar: usize, duration: Duration) {
        let BackendServers::Sentinel(sentinels) = &self.servers else {
            return;
        };

        let (_, replica) = block_in_place(|| sentinels.pair().wait_until_synced());
        let address = self.pods[sidecar].sidecar.api;
        let end = Instant::now() + duration;

        let mut callers = JoinSet::new();
        for _ in 0..200 {
            callers.spawn(async move {
                let mut caller = HttpConnection::open(address).await?;
                while Instant::now() < end {
                    let path = format!("/v1/locks/{PLAIN_POLICY}/load-{:x}", rand::random::<u64>());
                    drop(caller.acquire_and_release(&path, "").await);
                }
                Ok::<_, HttpError>(())
            });
        }

        while Instant::now() < end {
            replica.pause();
            sleep(Duration::from_millis(50)).await;
            replica.resume();
            sleep(Duration::from_millis(5)).await;
        }

        callers.join_all().await;
    }
}

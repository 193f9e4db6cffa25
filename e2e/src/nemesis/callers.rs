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
    bed::{Bed, Servers},
    stage::Stage,
    turn::PLAIN,
};
use crate::{
    history::What,
    http::{Connection, Error, Lease},
};

impl Bed {
    /// Tests that a lease survives the reset of one of two connections that received its grant.
    ///
    /// Sends the same acquire on two connections with one `Idempotency-Key`, resets the first, and
    /// then holds the lease for longer than a ttl without sending a request.
    pub(super) async fn reset_caller(&self, stage: &Stage, sidecar: usize) -> Result<(), Error> {
        let address = self.pods[sidecar].sidecar.api;
        let lease = stage.lease();
        let key = format!("reset-{:x}", rand::random::<u64>());
        let path = format!("/v1/locks/{PLAIN}/{key}");
        let ask = What::Ask {
            keys: vec![key.clone()],
            is_shared: false,
            is_try: false,
            is_renewed: true,
        };
        stage.note(sidecar, lease, ask);

        // The first connection waits until its response arrives, but never reads it.
        let before = stage.now();
        let mut unread = TcpStream::connect(address).await?;
        let request = format!(
            "POST {path} HTTP/1.1\r\nHost: {address}\r\nIdempotency-Key: {key}\r\nContent-Length: 0\r\n\r\n"
        );
        unread.write_all(request.as_bytes()).await?;
        unread.peek(&mut [0]).await?;

        // The second connection repeats the request and receives the same grant.
        let mut caller = Connection::open(address).await?;
        let (_, grant) = caller.send_once(Method::POST, &path, "", &key).await?;
        let Lease { id, token, .. } = Lease::read(&grant).ok_or("the acquire was refused")?;
        let told = stage
            .validity(before, &serde_json::from_slice(&grant)?)
            .ok_or("the grant has no expiry")?;
        stage.note(
            sidecar,
            lease,
            What::Granted {
                tokens: vec![(key, token)],
                told,
            },
        );

        // The kernel resets a connection that is closed with unread data.
        drop(unread);
        sleep(self.backend.ttl().mul_f32(1.25)).await;

        stage.note(sidecar, lease, What::Release);
        let (status, _) = caller
            .send(Method::DELETE, &format!("/v1/leases/{id}"), "")
            .await?;

        // The lease has reached none of its own limits, so any loss is a failure. It is recorded
        // with a reason that the checker treats as one.
        let lost = What::Lost {
            reason: "expired".to_owned(),
        };
        stage.note(
            sidecar,
            lease,
            if status == StatusCode::GONE {
                lost
            } else {
                What::Released
            },
        );

        Ok(())
    }

    /// Repeatedly pauses the replica for 50 ms, while 200 callers send acquires that each wait for
    /// the replica's acknowledgement. Does nothing unless the backend is Sentinel.
    pub(super) async fn delay_replica(&self, sidecar: usize, time: Duration) {
        let Servers::Sentinel(set) = &self.servers else {
            return;
        };

        let (_, replica) = block_in_place(|| set.pair().settled());
        let address = self.pods[sidecar].sidecar.api;
        let end = Instant::now() + time;

        let mut callers = JoinSet::new();
        for _ in 0..200 {
            callers.spawn(async move {
                let mut caller = Connection::open(address).await?;
                while Instant::now() < end {
                    let path = format!("/v1/locks/{PLAIN}/load-{:x}", rand::random::<u64>());
                    drop(caller.cycle(&path, "").await);
                }
                Ok::<_, Error>(())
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

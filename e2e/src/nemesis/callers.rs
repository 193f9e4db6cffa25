//! Faults that involve callers of their own.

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
    /// Sends one acquire on two connections, resets one of them, and works for longer than a ttl without a call.
    pub(super) async fn reset_caller(&self, stage: &Stage, sidecar: usize) -> Result<(), Error> {
        let (address, lease) = (self.pods[sidecar].sidecar.api, stage.lease());
        let key = format!("reset-{:x}", rand::random::<u64>());
        let path = format!("/v1/locks/{PLAIN}/{key}");
        let ask = What::Ask {
            keys: vec![key.clone()],
            is_shared: false,
            is_try: false,
            is_renewed: true,
        };
        stage.note(sidecar, lease, ask);
        let before = stage.now();
        let mut unread = TcpStream::connect(address).await?;
        let request = format!(
            "POST {path} HTTP/1.1\r\nHost: {address}\r\nIdempotency-Key: {key}\r\nContent-Length: 0\r\n\r\n"
        );
        unread.write_all(request.as_bytes()).await?;
        unread.peek(&mut [0]).await?;
        let mut caller = Connection::open(address).await?;
        let (_, grant) = caller.send_once(Method::POST, &path, "", &key).await?;
        let Lease { id, token, .. } = Lease::read(&grant).ok_or("it is refused")?;
        let told = stage
            .validity(before, &serde_json::from_slice(&grant)?)
            .ok_or("a grant says when it ends")?;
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
        // No limit of the lease is reached, so each reason counts as a failure.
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

    /// Delays the replica by up to 50 ms, while many callers acquire keys that each wait for it.
    pub(super) async fn delay_replica(&self, sidecar: usize, time: Duration) {
        let Servers::Sentinel(set) = &self.servers else {
            return;
        };
        let (_, replica) = block_in_place(|| set.pair().settled());
        let (address, end) = (self.pods[sidecar].sidecar.api, Instant::now() + time);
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

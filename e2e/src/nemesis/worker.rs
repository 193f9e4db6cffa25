//! A simulated application that acquires locks, writes to the protected resources, and records what
//! it observes.

use std::{net::SocketAddr, time::Duration};

use futures::future::OptionFuture;
use hyper::{Method, StatusCode, body::Bytes};
use rand::{RngExt as _, rngs::StdRng};
use serde::Deserialize as _;
use serde_json::Value;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{
    on_call::LeaseBreak,
    operation::{
        AcquireMethod, LeaseCheck, LeaseEnding, LockOperation, OCCURRENCE_INTERVAL, ReleaseMethod,
        WorkerRole,
    },
    plan::BackendSetup,
    round::RoundContext,
};
use crate::{
    history::HistoryEvent,
    http::{EventStream, HttpConnection, HttpError, StreamRefused},
};

/// How long a response may take in addition to the requested wait. It is long because sidecars are
/// paused for more than a ttl.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(6);
/// The interval between two checks of a held lease, and the timeout of each check.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long after a lease's expiry its former holder sends a *late write*, in microseconds. By then
/// another worker has usually acquired the key, and the resource should reject the write.
const LATE_WRITE_DELAY_US: u64 = 1_000_000;
/// The pause between a poller's try-locks, in milliseconds. It is random, so that the pollers do
/// not stay synchronized.
const POLL_INTERVAL_MS: std::ops::Range<u64> = 150..350;

/// A simulated application that uses one sidecar.
pub(super) struct Worker {
    pub(super) number: u32,
    pub(super) sidecar: usize,
    pub(super) address: SocketAddr,
    /// Another sidecar, through which some of the worker's leases are broken.
    pub(super) neighbour: SocketAddr,
    pub(super) context: RoundContext,
    pub(super) stop: watch::Receiver<bool>,
    /// Leaked leases whose late write is still pending.
    pub(super) leaked: Vec<HeldLease>,
}

/// A granted lease, as its holder sees it.
pub(super) struct HeldLease {
    /// The number that identifies the lease in the history.
    lease: u32,
    /// The `leaseId` that identifies the lease in the API.
    id: String,
    /// The first key and its token.
    first_grant: (String, u64),
    /// Each key with its token and the counter value that the worker read. Empty for a shared
    /// lease, which writes nothing.
    keys: Vec<(String, u64, i64)>,
    /// The latest reported expiry, in microseconds since the start of the round.
    expiry: u64,
    connection: Option<HttpConnection>,
    stream: Option<EventStream>,
}

impl Worker {
    /// Runs random lock operations until `stop` is set.
    pub(super) async fn run(
        mut self,
        role: WorkerRole,
        backend: BackendSetup,
        round: u32,
        mut rng: StdRng,
    ) {
        while !*self.stop.borrow() {
            if self.context.are_workers_paused() {
                self.sleep_unless_stopped(CHECK_INTERVAL).await;
                continue;
            }

            let elapsed = Duration::from_micros(self.context.now());
            let mut operation =
                LockOperation::random(&mut rng, backend, role, self.number, elapsed);
            // Each round uses fresh keys.
            for key in &mut operation.keys {
                *key = format!("{round}/{key}");
            }

            // Send the late writes that are due.
            let now = self.context.now();
            for leaked in self
                .leaked
                .extract_if(.., |leaked| leaked.expiry + LATE_WRITE_DELAY_US < now)
                .collect::<Vec<_>>()
            {
                self.write_resources(&leaked);
            }

            if self.run_operation(&operation).await.is_none() {
                self.sleep_unless_stopped(Duration::from_millis(50)).await;
            }
            if role == WorkerRole::Poller {
                let pause = rng.random_range(POLL_INTERVAL_MS);
                self.sleep_unless_stopped(Duration::from_millis(pause))
                    .await;
            } else if role == WorkerRole::JobRunner {
                self.sleep_unless_stopped(OCCURRENCE_INTERVAL / 3).await;
            }
        }

        self.leaked
            .iter()
            .for_each(|leaked| self.write_resources(leaked));
    }

    /// Runs the operations of `next`, with a pause before each, until `stop` is set.
    pub(super) async fn repeat(mut self, pause: Duration, mut next: impl FnMut() -> LockOperation) {
        while self.sleep_unless_stopped(pause).await {
            self.run_operation(&next()).await;
        }
    }

    /// Sleeps for `duration`. Returns `false` early if the worker should stop.
    async fn sleep_unless_stopped(&mut self, duration: Duration) -> bool {
        timeout(duration, self.stop.wait_for(|stop| *stop))
            .await
            .is_err()
    }

    fn record(&self, lease: u32, event: HistoryEvent) {
        self.context.record(self.sidecar, lease, event);
    }

    /// Runs one operation from its acquire to its end. Returns `None` if no lease was granted.
    async fn run_operation(&mut self, operation: &LockOperation) -> Option<()> {
        let lease = self.context.next_lease_number();
        let acquire = HistoryEvent::Acquire {
            keys: operation.keys.clone(),
            is_shared: operation.is_shared,
            is_try: operation.is_poll,
            is_auto_renewed: !operation.renews_manually,
            occurrence: operation.occurrence.clone(),
            permits: operation.permits,
        };
        self.record(lease, acquire);

        let mut stop = self.stop.clone();
        let response = tokio::select! {
            response = timeout(operation.max_wait + RESPONSE_TIMEOUT, self.acquire(operation, lease)) => {
                response.ok().and_then(Result::ok)
            }
            _ = stop.wait_for(|stop| *stop) => None,
        };
        let Some(response) = response else {
            self.record(lease, HistoryEvent::Unknown);
            return None;
        };

        let mut held = response?;
        // If a sidecar is paused, the break happens later or not at all.
        let breaking = OptionFuture::from(operation.is_broken.then(|| {
            let request = self
                .lease_break(operation, &held)
                .send(self.context.clone());
            timeout(operation.hold_time + CHECK_INTERVAL, request)
        }));
        let holding = async {
            match held.stream.take() {
                Some(stream) => self.hold_on_stream(operation, held, stream).await,
                None => self.hold(operation, held).await,
            }
        };
        let _ = tokio::join!(breaking, holding);
        Some(())
    }

    /// Returns the request to break a lease. Two of three go to another sidecar. The worker keeps
    /// relying on the lease until it learns of the loss in its usual way.
    fn lease_break(&self, operation: &LockOperation, held: &HeldLease) -> LeaseBreak {
        let is_local = held.lease.is_multiple_of(3);
        LeaseBreak {
            address: if is_local {
                self.address
            } else {
                self.neighbour
            },
            policy: operation.policy,
            grant: held.first_grant.clone(),
            sidecar: self.sidecar,
            lease: held.lease,
        }
    }

    /// Sends the acquire. Returns `None` if it was refused, and an error if its outcome is unknown.
    async fn acquire(
        &mut self,
        operation: &LockOperation,
        lease: u32,
    ) -> Result<Option<HeldLease>, HttpError> {
        let path = operation.path();
        let body = operation.body();
        let mut connection = HttpConnection::open(self.address).await?;
        let mut sent_at = self.context.now();
        if operation.method == AcquireMethod::Stream {
            return self.acquire_stream(operation, lease, connection).await;
        }

        let (status, response) = if operation.method == AcquireMethod::Retried {
            let key = format!("{}-{lease}", self.number);
            let first = connection.send_idempotent(Method::POST, &path, body.clone(), &key);
            // Half of the first requests are cancelled after 50 ms, possibly while they still wait.
            // The others run to completion, and their response is discarded.
            let first_timeout_ms = if lease.is_multiple_of(2) { 50 } else { 9050 };
            drop(timeout(Duration::from_millis(first_timeout_ms), first).await);

            let mut retry_connection = HttpConnection::open(self.address).await?;
            sent_at = self.context.now();
            let response = retry_connection
                .send_idempotent(Method::POST, &path, body, &key)
                .await?;
            connection = retry_connection;
            response
        } else {
            connection.send(Method::POST, &path, body).await?
        };

        let response: Value = serde_json::from_slice(&response)?;
        if status != StatusCode::OK {
            self.record_refusal(lease, &response);
            return Ok(None);
        }

        self.handle_grant(operation, lease, sent_at, &response, Some(connection))
            .map(Some)
    }

    /// Acquires a lock on an event stream, and reads events until it is granted or refused.
    async fn acquire_stream(
        &mut self,
        operation: &LockOperation,
        lease: u32,
        connection: HttpConnection,
    ) -> Result<Option<HeldLease>, HttpError> {
        let sent_at = self.context.now();
        let mut stream = match connection
            .acquire_stream(&operation.path(), operation.body())
            .await
        {
            Ok(stream) => stream,
            // The sidecar responded with an error status instead of opening the stream.
            Err(error) => {
                let refusal = error.downcast::<StreamRefused>()?;
                self.record_refusal(lease, &serde_json::from_str(&refusal.body)?);
                return Ok(None);
            }
        };

        while let Some((event, data)) = stream.next().await? {
            let data: Value = serde_json::from_str(&data)?;
            match event.as_str() {
                "granted" => {
                    let mut held = self.handle_grant(operation, lease, sent_at, &data, None)?;
                    held.stream = Some(stream);
                    return Ok(Some(held));
                }
                "failed" => {
                    self.record_refusal(lease, &data);
                    return Ok(None);
                }
                _ => {}
            }
        }

        Err("the stream ended".into())
    }

    fn record_refusal(&self, lease: u32, problem: &Value) {
        let code = problem["code"].as_str().unwrap_or_default().to_owned();
        let status = u16::deserialize(&problem["status"]).unwrap_or_default();
        self.record(lease, HistoryEvent::Refused { status, code });
    }

    /// Records a grant, and reads the resource of each key that the worker will write to.
    fn handle_grant(
        &self,
        operation: &LockOperation,
        lease: u32,
        sent_at: u64,
        grant: &Value,
        connection: Option<HttpConnection>,
    ) -> Result<HeldLease, HttpError> {
        let expiry = self
            .context
            .expiry_from_response(sent_at, grant)
            .ok_or("the grant has no expiry")?;

        let token = |grant: &Value| {
            grant["fencingToken"]
                .as_u64()
                .ok_or("the grant has no token")
        };
        let mut tokens = Vec::new();
        match grant["grants"].as_array() {
            Some(grants) => {
                for (key, grant) in operation.keys.iter().zip(grants) {
                    tokens.push((key.clone(), token(grant)?));
                }
            }
            None if operation.permits.is_some() => {
                let key = self.permit_key(lease, operation, grant);
                tokens.push((key, token(grant)?));
            }
            None => tokens.push((operation.keys[0].clone(), token(grant)?)),
        }
        let id = grant["leaseId"]
            .as_str()
            .ok_or("the grant has no id")?
            .to_owned();
        let ttl_ms = grant["ttlMs"].as_u64().ok_or("the grant has no ttl")?;

        let event = HistoryEvent::Granted {
            tokens: tokens.clone(),
            ttl_ms,
            expiry,
        };
        self.record(lease, event);

        // The margin below one half allows for the time that the sidecar needs to write the grant.
        if let Some(expires_in_ms) = grant["expiresInMs"].as_u64()
            && operation.expects_fresh_grant()
            && expires_in_ms < ttl_ms * 2 / 5
        {
            let event = HistoryEvent::ShortGrant {
                ttl_ms,
                expires_in_ms,
            };
            self.record(lease, event);
        }

        let first_grant = tokens[0].clone();
        let keys = if operation.is_shared {
            Vec::new()
        } else {
            tokens
        };
        let keys = keys.into_iter().map(|(key, token)| {
            let value_read = self.context.read(&key, token);
            (key, token, value_read)
        });
        Ok(HeldLease {
            lease,
            id,
            first_grant,
            keys: keys.collect(),
            expiry: expiry.from_expires_in,
            connection,
            stream: None,
        })
    }

    /// Returns the key of a granted permit, and records a grant whose number is out of range or
    /// does not match its key.
    ///
    /// The key is derived from the number. So if no two leases of a key overlap, no number is used
    /// twice, and no more workers have a permit than the largest count allows.
    fn permit_key(&self, lease: u32, operation: &LockOperation, grant: &Value) -> String {
        let base = &operation.keys[0];
        let number = grant["permit"].as_u64().unwrap_or(u64::MAX);
        let key = match number {
            0 => base.to_owned(),
            _ => format!("{base}~{number}"),
        };

        if Some(number) >= operation.permits || grant["key"] != key {
            let permit = format!("{} with the key {}", grant["permit"], grant["key"]);
            self.record(lease, HistoryEvent::InvalidPermit { permit });
        }
        key
    }

    /// Writes to the resource of each key, whether or not the lease is still valid.
    fn write_resources(&self, held: &HeldLease) {
        for (key, token, value_read) in &held.keys {
            self.context
                .write(self.sidecar, held.lease, key, *token, *value_read);
        }
    }

    /// Holds a lease that is not bound to a stream, and then releases or leaks it. The worker
    /// learns of changes to the lease only by checking it.
    async fn hold(&mut self, operation: &LockOperation, mut held: HeldLease) {
        let end = self.context.now() + super::round::to_micros(operation.hold_time);
        let mut is_held = true;
        while is_held {
            if let Some(check) = operation.check {
                // A check that times out does not show that the lease is lost.
                is_held = timeout(CHECK_INTERVAL, self.check_lease(check, &mut held))
                    .await
                    .unwrap_or(true);
            }

            let remaining = Duration::from_micros(end.saturating_sub(self.context.now()));
            let is_stopped = !self
                .sleep_unless_stopped(remaining.min(CHECK_INTERVAL))
                .await;
            if is_stopped || remaining.is_zero() {
                break;
            }
        }

        if is_held && operation.ending == LeaseEnding::Oversleep {
            let remaining = Duration::from_micros(held.expiry.saturating_sub(self.context.now()));
            self.sleep_unless_stopped(remaining + Duration::from_micros(LATE_WRITE_DELAY_US))
                .await;
        }

        if operation.ending == LeaseEnding::Leak {
            self.context.record_leak(
                self.sidecar,
                held.lease,
                operation.keys.clone(),
                held.expiry,
            );
            held.connection = None;
            self.leaked.push(held);
        } else {
            self.write_resources(&held);
            self.release(operation.release, &mut held).await;
        }
    }

    /// Checks a lease once, and records the result. Returns `false` if the lease is lost.
    async fn check_lease(&self, check: LeaseCheck, held: &mut HeldLease) -> bool {
        let path = format!("/v1/leases/{}", held.id);
        let sent_at = self.context.now();
        let response = match check {
            LeaseCheck::Get => self.send_request(Method::GET, &path, "").await,
            LeaseCheck::Renew(ttl) => {
                let body = format!(r#"{{"ttl":"{}ms"}}"#, ttl.as_millis());
                self.send_request(Method::POST, &format!("{path}/renew"), &body)
                    .await
            }
            LeaseCheck::Watch => {
                let Ok(connection) = HttpConnection::open(self.address).await else {
                    return true;
                };
                let Ok(mut events) = connection.watch(&held.id).await else {
                    return true;
                };
                drop(events.next().await);
                self.send_request(Method::GET, &path, "").await
            }
        };

        match response {
            Ok((StatusCode::OK, status)) => {
                if let Some(expiry) = self.context.expiry_from_response(sent_at, &status) {
                    held.expiry = held.expiry.max(expiry.from_expires_in);
                    self.record(held.lease, HistoryEvent::ExpiryReported(expiry));
                }
                true
            }
            Ok((StatusCode::GONE, problem)) => {
                self.record_loss(held.lease, &problem);
                false
            }
            // There was no response, or the sidecar has restarted and does not know the lease. In
            // both cases the reported expiry still holds.
            _ => true,
        }
    }

    /// Sends a request on a new connection, and parses the response as JSON.
    async fn send_request(
        &self,
        method: Method,
        path: &str,
        body: &str,
    ) -> Result<(StatusCode, Value), HttpError> {
        let mut connection = HttpConnection::open(self.address).await?;
        let body = Bytes::copy_from_slice(body.as_bytes());
        let (status, response) = connection.send(method, path, body).await?;
        Ok((status, serde_json::from_slice(&response)?))
    }

    fn record_loss(&self, lease: u32, problem: &Value) {
        let reason = problem["reason"].as_str().unwrap_or_default().to_owned();
        self.record(lease, HistoryEvent::Lost { reason });
    }

    async fn release(&self, method: ReleaseMethod, held: &mut HeldLease) {
        let Some(connection) = &mut held.connection else {
            return;
        };

        if method == ReleaseMethod::Done {
            self.record(held.lease, HistoryEvent::RunSucceeded);
        }
        self.record(held.lease, HistoryEvent::Release);

        let path = format!("/v1/leases/{}{}", held.id, method.query());
        let response = connection.send(Method::DELETE, &path, Bytes::new());
        match timeout(RESPONSE_TIMEOUT, response).await {
            Ok(Ok((StatusCode::NO_CONTENT, _))) => {
                self.record(held.lease, HistoryEvent::Released);
            }
            Ok(Ok((StatusCode::GONE, problem))) => {
                self.record_loss(
                    held.lease,
                    &serde_json::from_slice(&problem).unwrap_or_default(),
                );
            }
            _ => {}
        }
    }

    /// Holds a lease that is bound to a stream, and records the events that the sidecar sends.
    async fn hold_on_stream(
        &mut self,
        operation: &LockOperation,
        held: HeldLease,
        mut stream: EventStream,
    ) {
        let end = self.context.now() + super::round::to_micros(operation.hold_time);
        loop {
            let remaining = Duration::from_micros(end.saturating_sub(self.context.now()));
            let mut stop = self.stop.clone();
            let event = tokio::select! {
                event = stream.next() => event,
                () = sleep(remaining) => break,
                _ = stop.wait_for(|stop| *stop) => break,
            };

            let Ok(Some((event, data))) = event else {
                self.record(held.lease, HistoryEvent::StreamClosed);
                break;
            };

            let data: Value = serde_json::from_str(&data).unwrap_or_default();
            if event == "lost" {
                self.record_loss(held.lease, &data);
                break;
            }
            if let Some(expiry) = self.context.expiry_from_event(&data) {
                self.record(held.lease, HistoryEvent::ExpiryReported(expiry));
            }
        }

        self.write_resources(&held);
        // Closing the stream releases the lock.
        self.record(held.lease, HistoryEvent::Release);
    }
}

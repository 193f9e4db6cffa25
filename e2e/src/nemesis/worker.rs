//! A simulated application that acquires locks, writes to the protected resources, and records what
//! it observes.

use std::{net::SocketAddr, time::Duration};

use hyper::{Method, StatusCode, body::Bytes};
use rand::{RngExt as _, rngs::StdRng};
use serde_json::Value;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{
    plan::Backend,
    stage::Stage,
    turn::{Ending, Role, Turn, Visit, Way},
};
use crate::{
    history::What,
    http::{Connection, Error, Stream},
};

/// How long a response may take in addition to the requested wait. It is long because sidecars are
/// paused for more than a ttl.
const PATIENCE: Duration = Duration::from_secs(6);
/// The interval between two checks of a held lease, and the timeout of each check.
const VISITS: Duration = Duration::from_millis(250);
/// How long after a lease's expiry a late write is sent, in microseconds. By then other workers
/// have acquired the key.
const LATE: u64 = 1_000_000;
/// The pause between a poller's try-locks, in milliseconds. It is random, so that the pollers do
/// not stay synchronized.
const POLLS: std::ops::Range<u64> = 150..350;

/// A simulated application that uses one sidecar.
pub(super) struct Worker {
    pub(super) number: u32,
    pub(super) sidecar: usize,
    pub(super) address: SocketAddr,
    pub(super) role: Role,
    pub(super) backend: Backend,
    pub(super) round: u32,
    pub(super) dice: StdRng,
    pub(super) stage: Stage,
    pub(super) stop: watch::Receiver<bool>,
    /// Leaked leases whose late write is still pending.
    pub(super) late: Vec<Held>,
}

/// A granted lease, as its holder sees it.
pub(super) struct Held {
    /// The number that identifies the lease in the history.
    lease: u32,
    /// The `leaseId` that identifies the lease in the API.
    id: String,
    /// Each key with its token and the counter value that the worker read. Empty for a shared
    /// lease, which writes nothing.
    keys: Vec<(String, u64, i64)>,
    /// The latest reported expiry, in microseconds since the start of the round.
    until: u64,
    connection: Option<Connection>,
    stream: Option<Stream>,
}

impl Worker {
    /// Runs random lock operations until `stop` is set.
    pub(super) async fn work(mut self) {
        while !*self.stop.borrow() {
            let mut turn = Turn::draw(&mut self.dice, self.backend, self.role, self.number);
            // Each round uses fresh keys.
            for key in &mut turn.keys {
                *key = format!("{}/{key}", self.round);
            }

            // Send the late writes that are due.
            let now = self.stage.now();
            for late in self
                .late
                .extract_if(.., |late| late.until + LATE < now)
                .collect::<Vec<_>>()
            {
                self.write(&late);
            }

            if self.turn(&turn).await.is_none() {
                self.pause(Duration::from_millis(50)).await;
            }
            if self.role == Role::Poller {
                let pause = self.dice.random_range(POLLS);
                self.pause(Duration::from_millis(pause)).await;
            }
        }

        self.late.iter().for_each(|late| self.write(late));
    }

    /// Sleeps for `duration`. Returns `false` early if the worker should stop.
    async fn pause(&mut self, time: Duration) -> bool {
        timeout(time, self.stop.wait_for(|stop| *stop))
            .await
            .is_err()
    }

    fn note(&self, lease: u32, what: What) {
        self.stage.note(self.sidecar, lease, what);
    }

    /// Runs one operation from its acquire to its end. Returns `None` if no lease was granted.
    async fn turn(&mut self, turn: &Turn) -> Option<()> {
        let lease = self.stage.lease();
        let ask = What::Ask {
            keys: turn.keys.clone(),
            is_shared: turn.is_shared,
            is_try: self.role == Role::Poller,
            is_renewed: !turn.is_manual,
        };
        self.note(lease, ask);

        let mut stop = self.stop.clone();
        let answer = tokio::select! {
            answer = timeout(turn.wait + PATIENCE, self.acquire(turn, lease)) => {
                answer.ok().and_then(Result::ok)
            }
            _ = stop.wait_for(|stop| *stop) => None,
        };
        let Some(answer) = answer else {
            self.note(lease, What::Unknown);
            return None;
        };

        let mut held = answer?;
        match held.stream.take() {
            Some(stream) => self.hold_by_stream(turn, held, stream).await,
            None => self.hold(turn, held).await,
        }
        Some(())
    }

    /// Sends the acquire. Returns `None` if it was refused, and an error if its outcome is unknown.
    async fn acquire(&mut self, turn: &Turn, lease: u32) -> Result<Option<Held>, Error> {
        let path = turn.path();
        let body = turn.body();
        let mut connection = Connection::open(self.address).await?;
        let mut before = self.stage.now();
        if turn.way == Way::Stream {
            return self.acquire_stream(turn, lease, connection).await;
        }

        let (status, answer) = if turn.way == Way::Repeated {
            let key = format!("{}-{lease}", self.number);
            let first = connection.send_once(Method::POST, &path, body.clone(), &key);
            // Half of the first requests are cancelled after 50 ms, possibly while they still wait.
            // The others run to completion, and their response is discarded.
            let first = timeout(
                Duration::from_millis(u64::from(lease % 2) * 9000 + 50),
                first,
            );
            drop(first.await);

            let mut again = Connection::open(self.address).await?;
            before = self.stage.now();
            let answer = again.send_once(Method::POST, &path, body, &key).await?;
            connection = again;
            answer
        } else {
            connection.send(Method::POST, &path, body).await?
        };

        let answer: Value = serde_json::from_slice(&answer)?;
        if status != StatusCode::OK {
            self.refused(lease, status, &answer);
            return Ok(None);
        }

        self.granted(turn, lease, before, &answer, Some(connection))
            .map(Some)
    }

    /// Acquires a lock on an event stream, and reads events until it is granted or refused.
    async fn acquire_stream(
        &mut self,
        turn: &Turn,
        lease: u32,
        connection: Connection,
    ) -> Result<Option<Held>, Error> {
        let before = self.stage.now();
        let mut stream = match connection.stream(&turn.path(), turn.body()).await {
            Ok(stream) => stream,
            Err(error) if error.to_string().starts_with("stream: ") => {
                self.refused(lease, StatusCode::LOCKED, &Value::Null);
                return Ok(None);
            }
            Err(error) => return Err(error),
        };

        while let Some((event, data)) = stream.next().await? {
            let data: Value = serde_json::from_str(&data)?;
            match event.as_str() {
                "granted" => {
                    let mut held = self.granted(turn, lease, before, &data, None)?;
                    held.stream = Some(stream);
                    return Ok(Some(held));
                }
                "failed" => {
                    self.refused(lease, StatusCode::LOCKED, &data);
                    return Ok(None);
                }
                _ => {}
            }
        }

        Err("the stream ended".into())
    }

    fn refused(&self, lease: u32, status: StatusCode, problem: &Value) {
        let code = problem["code"].as_str().unwrap_or_default().to_owned();
        let status = status.as_u16();
        self.note(lease, What::Refused { status, code });
    }

    /// Records a grant, and reads the resource of each key that the worker will write to.
    fn granted(
        &self,
        turn: &Turn,
        lease: u32,
        before: u64,
        grant: &Value,
        connection: Option<Connection>,
    ) -> Result<Held, Error> {
        let told = self
            .stage
            .validity(before, grant)
            .ok_or("the grant has no expiry")?;

        let token = |grant: &Value| {
            grant["fencingToken"]
                .as_u64()
                .ok_or("the grant has no token")
        };
        let mut tokens = Vec::new();
        match grant["grants"].as_array() {
            Some(grants) => {
                for (key, grant) in turn.keys.iter().zip(grants) {
                    tokens.push((key.clone(), token(grant)?));
                }
            }
            None => tokens.push((turn.keys[0].clone(), token(grant)?)),
        }
        let id = grant["leaseId"]
            .as_str()
            .ok_or("the grant has no id")?
            .to_owned();

        let what = What::Granted {
            tokens: tokens.clone(),
            told,
        };
        self.note(lease, what);

        let keys = if turn.is_shared { Vec::new() } else { tokens };
        let keys = keys.into_iter().map(|(key, token)| {
            let read = self.stage.read(&key, token);
            (key, token, read)
        });
        Ok(Held {
            lease,
            id,
            keys: keys.collect(),
            until: told.until,
            connection,
            stream: None,
        })
    }

    /// Writes to the resource of each key, whether or not the lease is still valid.
    fn write(&self, held: &Held) {
        for (key, token, read) in &held.keys {
            self.stage
                .write(self.sidecar, held.lease, key, *token, *read);
        }
    }

    /// Holds a lease that is not bound to a stream, and then releases or leaks it. The worker
    /// learns of changes to the lease only by checking it.
    async fn hold(&mut self, turn: &Turn, mut held: Held) {
        let end = self.stage.now() + super::stage::micros(turn.hold);
        let mut is_held = true;
        while is_held {
            if let Some(visit) = turn.visit {
                is_held = timeout(VISITS, self.visit(visit, &mut held))
                    .await
                    .unwrap_or(true);
            }

            let left = Duration::from_micros(end.saturating_sub(self.stage.now()));
            if !self.pause(left.min(VISITS)).await || left.is_zero() {
                break;
            }
        }

        if is_held && turn.ending == Ending::Oversleep {
            let left = Duration::from_micros(held.until.saturating_sub(self.stage.now()));
            self.pause(left + Duration::from_micros(LATE)).await;
        }

        if turn.ending == Ending::Leave {
            self.stage
                .leave(self.sidecar, held.lease, turn.keys.clone(), held.until);
            held.connection = None;
            self.late.push(held);
        } else {
            self.write(&held);
            self.release(&mut held).await;
        }
    }

    /// Checks a lease once, and records the result. Returns `false` if the lease is lost.
    async fn visit(&self, visit: Visit, held: &mut Held) -> bool {
        let path = format!("/v1/leases/{}", held.id);
        let before = self.stage.now();
        let answer = match visit {
            Visit::Look => self.ask(Method::GET, &path, "").await,
            Visit::Renew => {
                let body = format!(r#"{{"ttl":"{}ms"}}"#, self.backend.ttl().as_millis());
                self.ask(Method::POST, &format!("{path}/renew"), &body)
                    .await
            }
            Visit::Watch => {
                let Ok(connection) = Connection::open(self.address).await else {
                    return true;
                };
                let Ok(mut events) = connection.watch(&held.id).await else {
                    return true;
                };
                drop(events.next().await);
                self.ask(Method::GET, &path, "").await
            }
        };

        match answer {
            Ok((StatusCode::OK, view)) => {
                if let Some(told) = self.stage.validity(before, &view) {
                    held.until = held.until.max(told.until);
                    self.note(held.lease, What::Told(told));
                }
                true
            }
            Ok((StatusCode::GONE, problem)) => {
                self.lost(held.lease, &problem);
                false
            }
            // There was no response, or the sidecar has restarted and does not know the lease. In
            // both cases the reported expiry still holds.
            _ => true,
        }
    }

    /// Sends a request on a new connection, and parses the response as JSON.
    async fn ask(
        &self,
        method: Method,
        path: &str,
        body: &str,
    ) -> Result<(StatusCode, Value), Error> {
        let mut connection = Connection::open(self.address).await?;
        let body = Bytes::copy_from_slice(body.as_bytes());
        let (status, answer) = connection.send(method, path, body).await?;
        Ok((status, serde_json::from_slice(&answer)?))
    }

    fn lost(&self, lease: u32, problem: &Value) {
        let reason = problem["reason"].as_str().unwrap_or_default().to_owned();
        self.note(lease, What::Lost { reason });
    }

    async fn release(&self, held: &mut Held) {
        let Some(connection) = &mut held.connection else {
            return;
        };

        self.note(held.lease, What::Release);
        let path = format!("/v1/leases/{}", held.id);
        let answer = connection.send(Method::DELETE, &path, Bytes::new());
        match timeout(PATIENCE, answer).await {
            Ok(Ok((StatusCode::NO_CONTENT, _))) => self.note(held.lease, What::Released),
            Ok(Ok((StatusCode::GONE, problem))) => {
                self.lost(
                    held.lease,
                    &serde_json::from_slice(&problem).unwrap_or_default(),
                );
            }
            _ => {}
        }
    }

    /// Holds a lease that is bound to a stream, and records the events that the sidecar sends.
    async fn hold_by_stream(&mut self, turn: &Turn, held: Held, mut stream: Stream) {
        let end = self.stage.now() + super::stage::micros(turn.hold);
        loop {
            let left = Duration::from_micros(end.saturating_sub(self.stage.now()));
            let mut stop = self.stop.clone();
            let event = tokio::select! {
                event = stream.next() => event,
                () = sleep(left) => break,
                _ = stop.wait_for(|stop| *stop) => break,
            };

            let Ok(Some((event, data))) = event else {
                self.note(held.lease, What::Ended);
                break;
            };

            let data: Value = serde_json::from_str(&data).unwrap_or_default();
            if event == "lost" {
                self.lost(held.lease, &data);
                break;
            }
            if let Some(told) = self.stage.validity_of_event(&data) {
                self.note(held.lease, What::Told(told));
            }
        }

        self.write(&held);
        // Closing the stream releases the lock.
        self.note(held.lease, What::Release);
    }
}

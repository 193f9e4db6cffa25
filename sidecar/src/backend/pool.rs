//! Connections to an HTTP server, which are pooled, and replaced together.
//!
//! A connection carries one request at a time, and TCP detects a dead peer too late. So when a request ends without an answer, all
//! connections of the same age are discarded: the cause (a proxy, a firewall, a node) usually affects all of them. The same holds for an
//! error of the server, because its name may lead to other servers.

use std::{error::Error, time::Duration};

use bytes::Bytes;
use http::Response;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Body;
use hyper_util::{
    client::legacy::{self, connect::HttpConnector},
    rt::{TokioExecutor, TokioTimer},
};
use pawl_kit::tls::tls_reason_in;
use pawl_lock::{
    BackendError,
    backend::{Category, Outcome},
};
use tokio::{sync::watch, time::timeout};
use tower::BoxError;

/// The limit for a request. The calls for keys have shorter ones; background work has only this one.
const MAX_CALL: Duration = Duration::from_secs(10);
/// The most bytes of an answer. The largest one is a page of a list.
const MAX_ANSWER: usize = 32 << 20;

/// A client with the connections to one server, made on demand.
pub(super) struct Pool<C>(watch::Sender<(u64, Option<C>)>);

/// A client in use. Its connections are discarded when this is dropped, unless they have proven to work.
pub(super) struct Pooled<'a, C> {
    pub(super) client: C,
    pub(super) is_well: bool,
    pool: &'a Pool<C>,
    generation: u64,
}

impl<C: Clone> Pool<C> {
    pub(super) fn new() -> Self {
        Self(watch::Sender::new((0, None)))
    }

    /// The client. `make` is awaited only if there is none.
    pub(super) async fn get(
        &self,
        make: impl Future<Output = Result<C, BackendError>>,
    ) -> Result<Pooled<'_, C>, BackendError> {
        let (generation, client) = self.0.borrow().clone();
        let client = match client {
            Some(client) => client,
            None => {
                let made = make.await?;
                self.0
                    .send_modify(|(_, client)| *client = Some(made.clone()));
                made
            }
        };
        Ok(Pooled {
            client,
            is_well: false,
            pool: self,
            generation,
        })
    }
}

impl<C> Pooled<'_, C> {
    /// Sends a request, and reads the whole answer.
    pub(super) async fn exchange<B, E, F>(
        mut self,
        send: impl FnOnce(C) -> F,
    ) -> Result<Response<Bytes>, BoxError>
    where
        C: Clone,
        B: Body<Error: Into<BoxError>>,
        E: Into<BoxError>,
        F: Future<Output = Result<Response<B>, E>>,
    {
        let sent = send(self.client.clone());
        let answer = timeout(MAX_CALL, async {
            let (head, body) = sent.await.map_err(Into::into)?.into_parts();
            let body = Limited::new(body, MAX_ANSWER).collect().await?;
            Ok::<_, BoxError>(Response::from_parts(head, body.to_bytes()))
        });
        let answer = answer.await??;
        self.is_well = !answer.status().is_server_error();
        Ok(answer)
    }

    /// Waits until the connections of this client are discarded. Cancel safe.
    pub(super) async fn is_left(&self) {
        let mut current = self.pool.0.subscribe();
        // The sender belongs to the pool, so there is no error.
        drop(
            current
                .wait_for(|(generation, _)| *generation != self.generation)
                .await,
        );
    }
}

impl<C> Drop for Pooled<'_, C> {
    fn drop(&mut self) {
        if !self.is_well && self.pool.0.borrow().0 == self.generation {
            self.pool.0.send_replace((self.generation + 1, None));
        }
    }
}

/// Opens connections that the kernel probes while they are idle.
pub(super) fn tcp() -> HttpConnector {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(Duration::from_secs(2)));
    tcp.set_keepalive(Some(Duration::from_secs(15)));
    tcp.set_keepalive_interval(Some(Duration::from_secs(5)));
    tcp.set_keepalive_retries(Some(3));
    tcp
}

/// Builds a client that keeps some connections for `idle` after their last use.
pub(super) fn builder(idle: Duration) -> legacy::Builder {
    let mut builder = legacy::Client::builder(TokioExecutor::new());
    builder
        .pool_timer(TokioTimer::new())
        .pool_idle_timeout(idle)
        .pool_max_idle_per_host(32);
    builder
}

/// The error itself and its causes.
pub(super) fn causes<'a>(
    error: &'a (dyn Error + 'static),
) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error| (*error).source())
}

/// Converts the error of a request to `server` that got no answer. `explain` gives the remedy for a reason of TLS.
pub(super) fn unanswered(
    server: &str,
    error: &(dyn Error + 'static),
    explain: fn(&str) -> &'static str,
) -> BackendError {
    let mut of_client = causes(error).filter_map(|cause| cause.downcast_ref::<legacy::Error>());
    let is_connect = of_client.any(legacy::Error::is_connect);
    let outcome = if is_connect {
        Outcome::NotApplied
    } else {
        Outcome::Unknown
    };
    let cause = causes(error).last().unwrap_or(error);
    let (category, message) = match tls_reason_in(error) {
        Some(reason) => (
            Category::Tls,
            format!("{server} {} ({reason})", explain(reason)),
        ),
        None if is_connect => (
            Category::Connection,
            format!("{server} cannot be reached: {cause}"),
        ),
        None => (
            Category::Connection,
            format!("the connection to {server} broke: {cause}"),
        ),
    };
    BackendError::new(category, outcome, message)
}

//! The transport to a real sidecar.
//!
//! hyper implements the protocol, but its connections are polled here and not by tasks of their
//! own. A lease can then read its events synchronously, and dropping a stream closes it at once.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use hyper::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST, HeaderValue};
use hyper::http::request::Builder;
use hyper::{Request, StatusCode};
use rustix::io::Errno;

use crate::background::Background;
use crate::clock::{Clock, Instant};
use crate::error::{Error, Lost};
use crate::request::AcquireRequest;
use crate::transport::{Event, EventStream, Grant, ReleaseKind};

mod address;
mod enclosing_run;
mod exchange;
mod pool;
mod renewal;
mod socket;
mod sse;
mod wire;

use address::Address;
use enclosing_run::RunLease;
use exchange::{Exchange, ResponsePart};
use pool::ConnectionPool;
use sse::SseParser;
use wire::KeyState;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const INSPECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends each acquire as a request for an event stream, and each release as a `DELETE`.
#[derive(Debug)]
pub(crate) struct HttpTransport {
    pub(crate) clock: Clock,
    /// Sends the releases of dropped leases.
    pub(crate) background: Background,
    pub(crate) url: String,
    token_file: Option<PathBuf>,
    enclosing_runs: Vec<RunLease>,
    pool: Arc<ConnectionPool>,
}

impl HttpTransport {
    pub(crate) fn new(url: String, token_file: Option<PathBuf>) -> Result<Self, Error> {
        let address = Address::parse(&url).ok_or_else(|| {
            // The value is not quoted, because it may be a backend's URL with a password.
            let detail = "the url (PAWL_URL) must be http://HOST:PORT, unix:/PATH or memory:";
            Error::invalid("invalid_url", detail)
        })?;

        Ok(Self {
            clock: Clock::boot(),
            background: Background::new(),
            url,
            token_file,
            enclosing_runs: RunLease::from_env(),
            pool: Arc::new(ConnectionPool::new(address)),
        })
    }

    pub(crate) async fn open(&self, request: &AcquireRequest) -> Result<HttpStream, Error> {
        if !self.enclosing_runs.is_empty() {
            // This is rare, and would make the future of every acquire larger.
            Box::pin(self.check_enclosing_runs(request)).await?;
        }

        let head = Request::post(wire::acquire_path(request))
            .header(ACCEPT, "text/event-stream")
            .header(CONTENT_TYPE, "application/json");
        let body = wire::acquire_body(request);
        let give_up_at = self.clock.now() + CONNECT_TIMEOUT;

        Ok(HttpStream {
            exchange: self.send(head, body, give_up_at).await?,
            clock: self.clock,
            keys: request.keys.clone(),
            parser: SseParser::default(),
            events: VecDeque::new(),
            has_ended: false,
        })
    }

    pub(crate) async fn release(
        &self,
        grant: &Grant,
        kind: ReleaseKind,
        give_up_at: Instant,
    ) -> Result<(), Error> {
        let response = self.delete(grant, kind, give_up_at).await;
        let is_unanswered = matches!(&response, Err(error) if error.code() == "no_sidecar");
        if !is_unanswered || kind == ReleaseKind::Mark || self.clock.now() >= give_up_at {
            return response;
        }

        // The sidecar may have closed an idle connection just then, and others with it.
        self.pool.close_idle();
        match self.delete(grant, kind, give_up_at).await {
            // The first request may have taken effect.
            Err(Error::Lost(lost)) if lost.is_release() => Ok(()),
            response => response,
        }
    }

    pub(crate) async fn inspect(&self, policy: &str, key: &str) -> Result<KeyState, Error> {
        let head = Request::get(wire::inspect_path(policy, key));
        let give_up_at = self.clock.now() + INSPECT_TIMEOUT;

        match self.call(head, give_up_at).await? {
            (StatusCode::OK, body) => wire::decode_key_state(&body)
                .ok_or_else(|| self.unreachable("the response is not the state of a key")),
            (status, body) => Err(wire::decode_error(status, &body, &[])),
        }
    }

    async fn delete(
        &self,
        grant: &Grant,
        kind: ReleaseKind,
        give_up_at: Instant,
    ) -> Result<(), Error> {
        let head = Request::delete(wire::release_path(grant, kind));
        match self.call(head, give_up_at).await? {
            (StatusCode::NO_CONTENT, _) => Ok(()),
            (status, body) => Err(wire::decode_error(status, &body, &grant.keys)),
        }
    }

    /// Sends a request without a body, and returns the status and the body of its response.
    async fn call(
        &self,
        head: Builder,
        give_up_at: Instant,
    ) -> Result<(StatusCode, Vec<u8>), Error> {
        let mut exchange = self.send(head, String::new(), give_up_at).await?;

        let response = async {
            let mut body = Vec::new();
            loop {
                match poll_fn(|cx| exchange.poll_part(cx)).await {
                    Ok(ResponsePart::Data(data)) => body.extend_from_slice(&data),
                    Ok(ResponsePart::End(StatusCode::OK, _)) => return Ok((StatusCode::OK, body)),
                    Ok(ResponsePart::End(status, error_body)) => return Ok((status, error_body)),
                    Err(cause) => return Err(self.unreachable(cause)),
                }
            }
        };
        let response = self.clock.timeout_at(give_up_at, response).await;
        response.unwrap_or_else(|| Err(self.unreachable("timed out")))
    }

    /// Starts a request. Only connecting is limited by `give_up_at`.
    async fn send(
        &self,
        head: Builder,
        body: String,
        give_up_at: Instant,
    ) -> Result<Exchange, Error> {
        let mut head = head.header(HOST, self.pool.address.host_header());
        if let Some(path) = &self.token_file {
            head = head.header(AUTHORIZATION, read_authorization(path)?);
        }
        let request = head.body(body).map_err(|error| {
            let detail = format!("invalid key or policy name: {error}");
            Error::invalid("invalid_key", detail)
        })?;

        let exchange = Exchange::start(&self.pool, request);
        match self.clock.timeout_at(give_up_at, exchange).await {
            Some(Ok(exchange)) => Ok(exchange),
            Some(Err(cause)) if is_out_of_descriptors(&cause) => Err(out_of_descriptors(&cause)),
            Some(Err(cause)) => Err(self.unreachable(cause)),
            None => Err(self.unreachable("timed out")),
        }
    }

    fn unreachable(&self, cause: impl std::fmt::Display) -> Error {
        Error::no_sidecar(format!(
            "the sidecar at {} is not responding ({cause}); check that it is running and that \
             PAWL_URL is its address",
            self.url
        ))
    }
}

fn is_out_of_descriptors(error: &io::Error) -> bool {
    let errno = Errno::from_io_error(error);
    matches!(errno, Some(Errno::MFILE | Errno::NFILE))
}

fn out_of_descriptors(cause: &io::Error) -> Error {
    Error::no_sidecar(format!(
        "this process is out of file descriptors ({cause}); raise the limit with ulimit -n, \
         because each lease needs two"
    ))
}

/// Reads the bearer token. The sidecar creates the file when it starts, so it is not cached. It is
/// tiny and local, so reading it is faster than a trip to the blocking pool.
fn read_authorization(path: &Path) -> Result<HeaderValue, Error> {
    let name = format!("the token file {} (PAWL_TOKEN_FILE)", path.display());
    let token = std::fs::read_to_string(path).map_err(|error| match error.kind() {
        ErrorKind::NotFound => {
            Error::no_sidecar(format!("{name} does not exist; is the sidecar up?"))
        }
        _ if is_out_of_descriptors(&error) => out_of_descriptors(&error),
        _ => Error::invalid("unauthorized", format!("cannot read {name}: {error}")),
    })?;

    let mut value = HeaderValue::try_from(format!("Bearer {}", token.trim()))
        .map_err(|_| Error::invalid("unauthorized", format!("{name} must contain one line")))?;
    value.set_sensitive(true);
    Ok(value)
}

/// The response to an acquire, which is either an event stream or an error.
pub(crate) struct HttpStream {
    exchange: Exchange,
    clock: Clock,
    keys: Vec<String>,
    parser: SseParser,
    events: VecDeque<Event>,
    has_ended: bool,
}

impl HttpStream {
    fn parse(&mut self, data: &[u8]) {
        self.events.push_back(Event::Activity);

        let Some(messages) = self.parser.feed(data) else {
            return self.disconnect("an event is too long");
        };
        for message in messages {
            let event = wire::decode_event(&message, &self.keys, self.clock);
            // The key of a permit is not the one that was requested.
            if let Some(Event::Granted(grant)) = &event {
                self.keys.clone_from(&grant.keys);
            }
            self.events.extend(event);
        }
    }

    fn disconnect(&mut self, detail: &str) {
        self.end(Event::Ended(Lost::disconnected(&self.keys, detail)));
    }

    fn end(&mut self, last_event: Event) {
        self.events.push_back(last_event);
        self.has_ended = true;
    }
}

impl EventStream for HttpStream {
    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Option<Event>> {
        while self.events.is_empty() && !self.has_ended {
            match ready!(self.exchange.poll_part(cx)) {
                Ok(ResponsePart::Data(data)) => self.parse(&data),
                Ok(ResponsePart::End(StatusCode::OK, _)) => self.disconnect("the stream has ended"),
                Ok(ResponsePart::End(status, body)) => {
                    let error = wire::decode_error(status, &body, &self.keys);
                    self.end(Event::Refused(error));
                }
                Err(cause) => self.disconnect(&format!("the connection ended ({cause})")),
            }
        }
        Poll::Ready(self.events.pop_front())
    }
}

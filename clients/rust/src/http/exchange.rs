//! One request and its response.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use hyper::body::{Body, Bytes, Incoming};
use hyper::client::conn::http1::{self, Connection, SendRequest};
use hyper::{Request, Response, StatusCode};
use tokio::task::coop::unconstrained;

use super::pool::ConnectionPool;
use super::socket::Socket;
use crate::process::Creator;

/// How much of an error response's body is kept.
const MAX_ERROR_BYTES: usize = 64 << 10;

type HeadFuture = Pin<Box<dyn Future<Output = hyper::Result<Response<Incoming>>> + Send>>;

/// One request and its response, on a connection that stays open until this is dropped.
///
/// The connection then returns to the pool if the response is complete and allows that. Otherwise
/// it is closed, which makes the sidecar cancel an acquire or release its lease.
pub(super) struct Exchange {
    pool: Arc<ConnectionPool>,
    creator: Creator,
    sender: SendRequest<String>,
    /// Present until the exchange is dropped.
    connection: Option<Connection<Socket, String>>,
    /// Whether hyper has finished with the connection, so that it must not be polled again.
    is_connection_done: bool,
    phase: Phase,
    error_body: Vec<u8>,
}

enum Phase {
    Head(HeadFuture),
    Body(Response<Incoming>),
}

pub(super) enum ResponsePart {
    /// A piece of the body of a 200 response.
    Data(Bytes),
    /// The end of the response, with its body unless the status is 200.
    End(StatusCode, Vec<u8>),
}

impl Exchange {
    /// Takes a connection. The request is written when the exchange is polled.
    pub(super) async fn start(
        pool: &Arc<ConnectionPool>,
        request: Request<String>,
    ) -> io::Result<Self> {
        let handshake = http1::handshake(pool.take().await?).await;
        let (mut sender, connection) = handshake.map_err(io::Error::other)?;

        // Without tokio's cooperative scheduling, `Pending` means that the head has not arrived.
        let head = unconstrained(sender.send_request(request));

        Ok(Self {
            pool: Arc::clone(pool),
            creator: Creator::current(),
            sender,
            connection: Some(connection),
            is_connection_done: false,
            phase: Phase::Head(Box::pin(head)),
            error_body: Vec::new(),
        })
    }

    /// Returns the next part of the response. Do not call it again after the end or an error.
    pub(super) fn poll_part(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<ResponsePart>> {
        loop {
            // Each poll of the connection reads the socket, so take first what it has delivered.
            let mut delivery = self.poll_delivered();
            if delivery.is_pending() {
                self.poll_connection(cx);
                delivery = self.poll_delivered();
            }

            if delivery.is_pending() && self.is_connection_done {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }
            if let Some(part) = ready!(delivery).map_err(io::Error::other)? {
                return Poll::Ready(Ok(part));
            }
        }
    }

    fn poll_connection(&mut self, cx: &mut Context<'_>) {
        // hyper passes the connection's errors on to the response.
        if !self.is_connection_done
            && let Some(connection) = &mut self.connection
        {
            self.is_connection_done = connection.poll_without_shutdown(cx).is_ready();
        }
    }

    /// Takes the head or a frame of the body. Returns `None` if it is no part for the caller.
    fn poll_delivered(&mut self) -> Poll<hyper::Result<Option<ResponsePart>>> {
        // The connection delivers only while this exchange polls it, so no task has to be woken.
        let cx = &mut Context::from_waker(Waker::noop());

        let response = match &mut self.phase {
            Phase::Body(response) => response,
            Phase::Head(head) => {
                self.phase = Phase::Body(ready!(head.as_mut().poll(cx))?);
                return Poll::Ready(Ok(None));
            }
        };

        let status = response.status();
        let Some(frame) = ready!(Pin::new(response.body_mut()).poll_frame(cx)) else {
            let body = std::mem::take(&mut self.error_body);
            return Poll::Ready(Ok(Some(ResponsePart::End(status, body))));
        };

        let data = frame?.into_data().unwrap_or_default();
        if status == StatusCode::OK {
            return Poll::Ready(Ok(Some(ResponsePart::Data(data))));
        }
        if self.error_body.len() < MAX_ERROR_BYTES {
            self.error_body.extend_from_slice(&data);
        }
        Poll::Ready(Ok(None))
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        let Some(connection) = self.connection.take() else {
            return;
        };

        // A forked child shares the socket and its registration with the parent, which needs both.
        if self.creator.has_forked() {
            std::mem::forget(connection);
            return;
        }

        // hyper is ready for a request only if the last response is complete.
        let is_reusable = !self.is_connection_done && self.sender.is_ready();
        let parts = connection.into_parts();
        if is_reusable && parts.read_buf.is_empty() {
            self.pool.put(parts.io);
        } else {
            parts.io.close();
        }
    }
}

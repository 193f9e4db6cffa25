//! An HTTP server whose responses a test decides.

use std::convert::Infallible;

use http_body_util::{BodyExt as _, Full};
use hyper::{
    Request, Response,
    body::{Bytes, Incoming},
    header,
    http::request::Parts,
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use tokio::{net::TcpListener, task::JoinSet};

/// A server on the loopback, which stops when it is dropped.
pub(super) struct StubServer {
    pub(super) port: u16,
    _tasks: JoinSet<()>,
}

impl StubServer {
    /// Starts the server. `respond` returns the status and the body for the head of a request.
    pub(super) async fn start<F>(
        respond: impl Fn(Parts) -> F + Clone + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = (u16, String)> + Send + 'static,
    {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();

        let service = service_fn(move |request: Request<Incoming>| {
            let (head, body) = request.into_parts();
            let response = respond(head);
            async move {
                drop(body.collect().await);
                let (status, body) = response.await;
                let head = Response::builder()
                    .status(status)
                    .header(header::ETAG, "\"1\"");
                Ok::<_, Infallible>(head.body(Full::<Bytes>::from(body)).unwrap())
            }
        });

        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let stream = TokioIo::new(stream);
                connections.spawn(http1::Builder::new().serve_connection(stream, service.clone()));
            }
        });
        Self {
            port,
            _tasks: tasks,
        }
    }
}

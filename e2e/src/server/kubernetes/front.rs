//! A proxy in front of the API server that counts requests, and can fail or withhold them.

use std::{collections::BTreeMap, sync::Arc};

use http_body_util::{BodyExt, Full, combinators::BoxBody};
use hyper::{
    Request, Response,
    body::{Bytes, Incoming},
    client::conn::http1::{SendRequest, handshake},
    header,
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, MutexGuard};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject};
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinSet,
};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::KubernetesServer;

type Answer = Response<BoxBody<Bytes, hyper::Error>>;

/// An error response that the proxy sends instead of the API server's response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Trouble {
    /// The HTTP status code.
    pub status: u16,
    /// The value of `Retry-After`, in seconds.
    pub retry_after: Option<u32>,
    /// Whether the request still reaches the server and takes effect.
    pub is_late: bool,
}

/// A proxy in front of an API server that presents the same certificate. It stops when dropped.
pub struct Front {
    port: u16,
    shared: Arc<Shared>,
    _tasks: JoinSet<()>,
}

struct Shared {
    state: Mutex<State>,
    upstream_port: u16,
    connector: TlsConnector,
    acceptor: TlsAcceptor,
}

#[derive(Default)]
struct State {
    trouble: Option<Trouble>,
    counts: BTreeMap<String, u32>,
    /// The resource whose writes are withheld.
    withholds: Option<&'static str>,
    withheld: Vec<Request<Vec<u8>>>,
}

impl Front {
    /// Starts a proxy on the current runtime.
    ///
    /// # Panics
    /// If no port is free.
    pub async fn start(server: &KubernetesServer) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0))
            .await
            .expect("there is a free port");
        let port = listener.local_addr().expect("the listener is bound").port();

        let identity = server.identity();
        let certificate = CertificateDer::from_pem_slice(identity.certificate.as_bytes());
        let key = PrivateKeyDer::from_pem_slice(identity.key.as_bytes());
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let tls = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("ring supports these TLS versions")
            .with_no_client_auth()
            .with_single_cert(
                vec![certificate.expect("valid PEM")],
                key.expect("valid PEM"),
            )
            .expect("certificate and key match");

        let shared = Arc::new(Shared {
            state: Mutex::default(),
            upstream_port: server.port(),
            connector: TlsConnector::from(server.client_tls()),
            acceptor: TlsAcceptor::from(Arc::new(tls)),
        });

        let mut tasks = JoinSet::new();
        tasks.spawn(accept(listener, Arc::clone(&shared)));

        Self {
            port,
            shared,
            _tasks: tasks,
        }
    }

    /// The URL that clients connect to.
    pub fn url(&self) -> String {
        format!("https://127.0.0.1:{}", self.port)
    }

    /// Responds to all further requests with this error. `None` resumes normal forwarding.
    pub fn set(&self, trouble: Option<Trouble>) {
        self.shared.state().trouble = trouble;
    }

    /// Withholds all further writes to a resource such as `configmaps`: the proxy neither forwards
    /// them nor responds.
    pub fn withhold_writes(&self, resource: &'static str) {
        self.shared.state().withholds = Some(resource);
    }

    /// The writes withheld so far. A test can send them later, to simulate a slow network.
    pub fn withheld(&self) -> Vec<Request<Vec<u8>>> {
        self.shared.state().withheld.clone()
    }

    /// Returns the number of requests per method since the last call. Watches count as `WATCH`.
    pub fn counts(&self) -> BTreeMap<String, u32> {
        std::mem::take(&mut self.shared.state().counts)
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Connects to the API server. The returned task drives the connection, and must be kept alive.
    async fn upstream(&self) -> Option<(SendRequest<Incoming>, JoinSet<()>)> {
        let stream = TcpStream::connect(("127.0.0.1", self.upstream_port))
            .await
            .ok()?;
        stream.set_nodelay(true).ok()?;
        let name = ServerName::try_from("localhost").expect("a valid name");
        let stream = self.connector.connect(name, stream).await.ok()?;

        let (sender, connection) = handshake(TokioIo::new(stream)).await.ok()?;
        let mut driver = JoinSet::new();
        driver.spawn(async move {
            let _ = connection.await;
        });
        Some((sender, driver))
    }
}

async fn accept(listener: TcpListener, shared: Arc<Shared>) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        connections.spawn(serve(stream, Arc::clone(&shared)));
        while connections.try_join_next().is_some() {}
    }
}

async fn serve(stream: TcpStream, shared: Arc<Shared>) {
    let _ = stream.set_nodelay(true);
    let Ok(stream) = shared.acceptor.accept(stream).await else {
        return;
    };
    let Some((sender, _driver)) = shared.upstream().await else {
        return;
    };

    let sender = Arc::new(tokio::sync::Mutex::new(sender));
    let service = service_fn(|request| answer(request, Arc::clone(&shared), Arc::clone(&sender)));
    let _ = http1::Builder::new()
        .serve_connection(TokioIo::new(stream), service)
        .await;
}

async fn answer(
    request: Request<Incoming>,
    shared: Arc<Shared>,
    sender: Arc<tokio::sync::Mutex<SendRequest<Incoming>>>,
) -> Result<Answer, hyper::Error> {
    let is_watch = request
        .uri()
        .query()
        .is_some_and(|query| query.contains("watch="));
    let method = if is_watch {
        "WATCH"
    } else {
        request.method().as_str()
    };
    let (trouble, withholds) = {
        let mut state = shared.state();
        *state.counts.entry(method.to_owned()).or_default() += 1;
        (state.trouble, state.withholds)
    };

    let path = request.uri().path();
    if !request.method().is_safe() && withholds.is_some_and(|resource| path.contains(resource)) {
        let (head, body) = request.into_parts();
        let request = Request::from_parts(head, body.collect().await?.to_bytes().to_vec());
        shared.state().withheld.push(request);
        return std::future::pending().await;
    }

    if let Some(trouble) = trouble {
        if trouble.is_late {
            let _ = sender
                .lock()
                .await
                .send_request(request)
                .await?
                .into_body()
                .collect()
                .await;
        }
        return Ok(troubled(trouble));
    }

    let answer = sender.lock().await.send_request(request).await?;
    Ok(answer.map(BodyExt::boxed))
}

fn troubled(trouble: Trouble) -> Answer {
    let body = Full::from("in trouble, by order of a test").map_err(|never| match never {});
    let mut answer = Response::builder().status(trouble.status);
    if let Some(seconds) = trouble.retry_after {
        answer = answer.header(header::RETRY_AFTER, seconds);
    }
    answer.body(body.boxed()).expect("a valid response")
}

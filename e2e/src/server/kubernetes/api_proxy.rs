//! A proxy in front of the API server that counts requests, and can fail or withhold them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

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

type BoxedResponse = Response<BoxBody<Bytes, hyper::Error>>;

/// An error response that the proxy sends instead of the API server's response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct InjectedError {
    /// The HTTP status code.
    pub status: u16,
    /// The value of `Retry-After`, in seconds.
    pub retry_after: Option<u32>,
    /// Whether the request still reaches the server and takes effect.
    pub is_applied: bool,
}

/// A proxy in front of an API server. The proxy presents the server's own certificate, and stops
/// when it is dropped.
pub struct ApiProxy {
    port: u16,
    shared: Arc<ProxyContext>,
    _tasks: JoinSet<()>,
}

struct ProxyContext {
    state: Mutex<ApiProxyState>,
    upstream_port: u16,
    connector: TlsConnector,
    acceptor: TlsAcceptor,
}

#[derive(Default)]
struct ApiProxyState {
    injected_error: Option<InjectedError>,
    /// Only requests whose query contains this get the error.
    failing_query: &'static str,
    counts: BTreeMap<String, u32>,
    read_paths: BTreeSet<String>,
    /// The resource whose writes are withheld.
    withheld_resource: Option<&'static str>,
    withheld: Vec<Request<Vec<u8>>>,
}

impl ApiProxy {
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
        let provider = pawl_kit::tls::provider();
        let tls = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("the provider supports these TLS versions")
            .with_no_client_auth()
            .with_single_cert(
                vec![certificate.expect("valid PEM")],
                key.expect("valid PEM"),
            )
            .expect("certificate and key match");

        let shared = Arc::new(ProxyContext {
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

    /// The port on 127.0.0.1 that clients connect to.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The URL that clients connect to.
    pub fn url(&self) -> String {
        format!("https://127.0.0.1:{}", self.port)
    }

    /// Responds to all further requests with this error. `None` resumes normal forwarding.
    pub fn set_error(&self, error: Option<InjectedError>) {
        self.shared.state().injected_error = error;
    }

    /// Limits errors to the requests whose query contains `text`, such as `watch=`.
    pub fn limit_errors_to(&self, text: &'static str) {
        self.shared.state().failing_query = text;
    }

    /// Withholds all further writes to a resource such as `configmaps`: the proxy neither forwards
    /// them nor responds.
    pub fn withhold_writes(&self, resource: &'static str) {
        self.shared.state().withheld_resource = Some(resource);
    }

    /// The writes withheld so far. A test can send them later, to simulate a slow network.
    pub fn withheld_writes(&self) -> Vec<Request<Vec<u8>>> {
        self.shared.state().withheld.clone()
    }

    /// Returns the number of requests per method since the last call. Watches count as `WATCH`.
    pub fn take_counts(&self) -> BTreeMap<String, u32> {
        std::mem::take(&mut self.shared.state().counts)
    }

    /// Returns the paths of all `GET` requests since the last call, except those of watches.
    pub fn take_read_paths(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.shared.state().read_paths)
    }
}

impl ProxyContext {
    fn state(&self) -> MutexGuard<'_, ApiProxyState> {
        self.state.lock()
    }

    /// Connects to the API server. The returned task drives the connection, and must be kept alive.
    async fn connect_upstream(&self) -> Option<(SendRequest<Incoming>, JoinSet<()>)> {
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

async fn accept(listener: TcpListener, shared: Arc<ProxyContext>) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        connections.spawn(serve(stream, Arc::clone(&shared)));
        while connections.try_join_next().is_some() {}
    }
}

async fn serve(stream: TcpStream, shared: Arc<ProxyContext>) {
    let _ = stream.set_nodelay(true);
    let Ok(stream) = shared.acceptor.accept(stream).await else {
        return;
    };
    let Some((sender, _driver)) = shared.connect_upstream().await else {
        return;
    };

    let sender = Arc::new(tokio::sync::Mutex::new(sender));
    let service =
        service_fn(|request| handle_request(request, Arc::clone(&shared), Arc::clone(&sender)));
    let _ = http1::Builder::new()
        .serve_connection(TokioIo::new(stream), service)
        .await;
}

async fn handle_request(
    request: Request<Incoming>,
    shared: Arc<ProxyContext>,
    sender: Arc<tokio::sync::Mutex<SendRequest<Incoming>>>,
) -> Result<BoxedResponse, hyper::Error> {
    let query = request.uri().query().unwrap_or_default();
    let method = if query.contains("watch=") {
        "WATCH"
    } else {
        request.method().as_str()
    };
    let (error, withheld_resource) = {
        let mut state = shared.state();
        *state.counts.entry(method.to_owned()).or_default() += 1;
        if method == "GET" {
            state.read_paths.insert(request.uri().path().to_owned());
        }
        let is_failing = query.contains(state.failing_query);
        let error = state.injected_error.filter(|_| is_failing);
        (error, state.withheld_resource)
    };

    let path = request.uri().path();
    if !request.method().is_safe()
        && withheld_resource.is_some_and(|resource| path.contains(resource))
    {
        let (head, body) = request.into_parts();
        let request = Request::from_parts(head, body.collect().await?.to_bytes().to_vec());
        shared.state().withheld.push(request);
        return std::future::pending().await;
    }

    let forwarded = async {
        let mut sender = sender.lock().await;
        sender.ready().await?;
        sender.send_request(request).await
    };

    if let Some(error) = error {
        if error.is_applied {
            let _ = forwarded.await?.into_body().collect().await;
        }
        return Ok(error_response(error));
    }

    Ok(forwarded.await?.map(BodyExt::boxed))
}

fn error_response(error: InjectedError) -> BoxedResponse {
    let body = Full::from("in trouble, by order of a test").map_err(|never| match never {});
    let mut response = Response::builder().status(error.status);
    if let Some(seconds) = error.retry_after {
        response = response.header(header::RETRY_AFTER, seconds);
    }
    response.body(body.boxed()).expect("a valid response")
}

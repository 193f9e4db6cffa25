//! Plain calls through hyper, as an application without Pawl's client would make them.

use std::error::Error;

use http_body_util::BodyExt;
use hyper::body::Bytes;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::HOST;
use hyper::http::request::Builder;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// One connection to a sidecar.
pub(crate) struct BareClient {
    sender: SendRequest<String>,
    _connection: JoinSet<hyper::Result<()>>,
}

impl BareClient {
    pub(crate) async fn connect(address: &str) -> Result<Self, Box<dyn Error>> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;

        let mut tasks = JoinSet::new();
        tasks.spawn(connection);
        Ok(Self {
            sender,
            _connection: tasks,
        })
    }

    /// Returns the id of the lease.
    pub(crate) async fn lock(&mut self, key: &str) -> Result<String, Box<dyn Error>> {
        let head = Request::post(format!("/v1/locks/-/{key}"));
        let grant: Value = serde_json::from_slice(&self.send(head, StatusCode::OK).await?)?;
        let lease_id = grant["leaseId"].as_str().ok_or("the grant has no id")?;
        Ok(lease_id.to_owned())
    }

    pub(crate) async fn release(&mut self, lease_id: &str) -> Result<(), Box<dyn Error>> {
        let head = Request::delete(format!("/v1/leases/{lease_id}"));
        self.send(head, StatusCode::NO_CONTENT).await.map(drop)
    }

    async fn send(&mut self, head: Builder, expected: StatusCode) -> Result<Bytes, Box<dyn Error>> {
        let request = head.header(HOST, "localhost").body(String::new())?;
        self.sender.ready().await?;
        let response = self.sender.send_request(request).await?;

        let status = response.status();
        let body = response.into_body().collect().await?.to_bytes();
        if status != expected {
            return Err(format!("{status}: {}", String::from_utf8_lossy(&body)).into());
        }
        Ok(body)
    }
}

//! Calls of etcd's methods on a [connection](crate::connection::link), and the login.

use std::{
    task::{Context, Poll},
    time::Duration,
};

use futures::{Stream, future::BoxFuture};
use http::uri::PathAndQuery;
use hyper::{body::Incoming, client::conn::http2::SendRequest};
use parking_lot::Mutex;
use pawl_kit::secrets::Fingerprint;
use pawl_lock::{BackendError, backend::ErrorCategory};
use prost::Message;
use tokio::{task::JoinSet, time::timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status, Streaming, body::Body, client::Grpc, metadata::AsciiMetadataValue};
use tonic_prost::ProstCodec;

use super::{
    config::EtcdConfig,
    dial::{Dialled, Endpoint},
    errors,
    proto::{AuthenticateRequest, AuthenticateResponse},
};
use crate::{
    cas::server_clock::ServerClock,
    connection::{
        backoff, manager,
        manager::{Dialer, OpenConnection},
    },
};

pub(super) type Connections = manager::ConnectionManager<Cluster>;
pub(super) type Link = OpenConnection<Connection>;

/// The members, and the access to them.
pub(super) struct Cluster {
    pub(super) config: EtcdConfig,
    pub(super) endpoints: Vec<Endpoint>,
    pub(super) server_clock: ServerClock,
}

/// A connection to one member.
pub(super) struct Connection {
    channel: Channel,
    endpoint: Endpoint,
    token: Mutex<Option<AsciiMetadataValue>>,
    /// Held while a token is requested.
    logging_in: tokio::sync::Mutex<()>,
    _driver: JoinSet<()>,
}

/// Sends requests on the connection.
#[derive(Clone)]
struct Channel(SendRequest<Body>);

impl tower::Service<http::Request<Body>> for Channel {
    type Response = http::Response<Incoming>;
    type Error = hyper::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Box::pin(self.0.send_request(request))
    }
}

impl Dialer for Cluster {
    type Connection = Connection;

    fn members(&self) -> usize {
        self.endpoints.len()
    }

    fn files(&self) -> Option<Fingerprint> {
        (self.config.files)()
    }

    async fn dial(
        &self,
        member: usize,
        left: &CancellationToken,
    ) -> Result<Connection, BackendError> {
        let limit = manager::step(self.members());
        let endpoint = self.endpoints[member].clone();
        let tls = self.config.tls.as_ref().map(|tls| tls()).transpose()?;
        let Dialled { sender, driver } = endpoint
            .dial(tls.as_ref(), &self.server_clock, limit, left)
            .await?;
        let connection = Connection {
            channel: Channel(sender),
            endpoint,
            token: Mutex::default(),
            logging_in: tokio::sync::Mutex::default(),
            _driver: driver,
        };
        connection.log_in(&self.config, limit).await?;
        Ok(connection)
    }
}

impl Connections {
    /// The limit for each step of making a connection.
    pub(super) fn step(&self) -> Duration {
        manager::step(self.dial().members())
    }

    /// Reads the clock of the connected member again. gRPC responses do not show it.
    pub(super) async fn measure_clock(&self, link: &Link) -> Result<(), BackendError> {
        let cluster = self.dial();
        let tls = cluster.config.tls.as_ref().map(|tls| tls()).transpose()?;
        link.endpoint
            .check_version(tls.as_ref(), &cluster.server_clock)
            .await
    }

    /// Calls a method once. It is repeated only after the server refused an old login.
    pub(super) async fn call_on<M, R>(
        &self,
        link: &Link,
        method: &'static str,
        message: M,
    ) -> Result<R, BackendError>
    where
        M: Message + Clone + 'static,
        R: Message + Default + 'static,
    {
        let call = |message| self.answered(link, link.call(link.token(), method, message));
        let token = link.token();
        let mut result = call(message.clone()).await;
        if let Some(Err(status)) = &result
            && errors::is_login_old(status)
        {
            self.log_in_again(link, token).await?;
            result = call(message).await;
        }
        let result = result.unwrap_or_else(|| Err(errors::silence()));
        result.map_err(|status| {
            let error = errors::of_call(&link.name(), &status);
            // Also if the policy has one address: it may be a name for several members.
            if matches!(
                error.category(),
                ErrorCategory::Connection | ErrorCategory::Unavailable
            ) {
                link.discard();
            }
            error
        })
    }

    /// Replaces the token that a call used, unless another call has done so. The server takes a tenth of a second to check a
    /// password, so calls that find the same old token at once must not each ask for one.
    pub(super) async fn log_in_again(
        &self,
        link: &Link,
        used: Option<AsciiMetadataValue>,
    ) -> Result<(), BackendError> {
        let _logging_in = link.logging_in.lock().await;
        if link.token() != used {
            return Ok(());
        }
        let logged_in = link.log_in(&self.dial().config, self.step()).await;
        logged_in.inspect_err(|error| {
            link.discard();
            if backoff::is_configured(error.category()) {
                self.failed(link, error);
            }
        })
    }
}

impl Connection {
    /// Logs in, if the policy has a login and the cluster asks for one.
    async fn log_in(&self, config: &EtcdConfig, limit: Duration) -> Result<(), BackendError> {
        let Some(login) = (config.login)()? else {
            return Ok(());
        };
        let request = AuthenticateRequest {
            name: login.username,
            password: login.password.expose().to_owned(),
        };
        let answer = self.call(None, "/etcdserverpb.Auth/Authenticate", request);
        let answer = timeout(limit, answer).await;
        match answer.map_err(|_| errors::silent(&self.name()))? {
            Ok(AuthenticateResponse { token, .. }) => {
                let token = AsciiMetadataValue::try_from(token.as_str());
                *self.token.lock() =
                    Some(token.map_err(|_| errors::not_understood("etcd's token is no header"))?);
                Ok(())
            }
            Err(status) if status.message().contains("authentication is not enabled") => Ok(()),
            Err(status) => Err(errors::of_call(&self.name(), &status)),
        }
    }

    async fn call<M, R>(
        &self,
        token: Option<AsciiMetadataValue>,
        method: &'static str,
        message: M,
    ) -> Result<R, Status>
    where
        M: Message + 'static,
        R: Message + Default + 'static,
    {
        let mut grpc = self.ready().await?;
        let path = PathAndQuery::from_static(method);
        let answer = grpc.unary(request(message, token), path, ProstCodec::default());
        Ok(answer.await?.into_inner())
    }

    /// Calls a method with streams in both directions.
    pub(super) async fn stream<M, R>(
        &self,
        method: &'static str,
        messages: impl Stream<Item = M> + Send + 'static,
    ) -> Result<Streaming<R>, Status>
    where
        M: Message + 'static,
        R: Message + Default + 'static,
    {
        let mut grpc = self.ready().await?;
        let path = PathAndQuery::from_static(method);
        let answer = grpc
            .streaming(request(messages, self.token()), path, ProstCodec::default())
            .await?;
        Ok(answer.into_inner())
    }

    async fn ready(&self) -> Result<Grpc<Channel>, Status> {
        let mut grpc = Grpc::with_origin(self.channel.clone(), self.endpoint.url.clone());
        let ready = grpc.ready().await;
        ready.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(grpc)
    }

    /// The token of the last login.
    pub(super) fn token(&self) -> Option<AsciiMetadataValue> {
        self.token.lock().clone()
    }

    /// The member as messages name it.
    pub(super) fn name(&self) -> String {
        self.endpoint.name()
    }
}

fn request<T>(message: T, token: Option<AsciiMetadataValue>) -> Request<T> {
    let mut request = Request::new(message);
    let metadata = request.metadata_mut();
    // A member without a leader refuses the call at once, instead of keeping it for seconds.
    metadata.insert("hasleader", AsciiMetadataValue::from_static("true"));
    if let Some(token) = token {
        metadata.insert("token", token);
    }
    request
}

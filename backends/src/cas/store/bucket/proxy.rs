//! Connects to `https://` servers through the proxy in `HTTPS_PROXY`, unless `NO_PROXY` lists them.
//!
//! The proxy only relays a tunnel (`CONNECT`), so TLS still ends at the server. Plain HTTP never
//! uses it: such a server is nearby, like the metadata service that provides a machine's identity.

use std::{
    sync::Arc,
    task::{Context, Poll},
};

use futures::{FutureExt as _, TryFutureExt as _, future::BoxFuture};
use http::{Uri, uri::Scheme};
use hyper_util::{
    client::{
        legacy::connect::proxy::Tunnel,
        proxy::matcher::{Intercept, Matcher},
    },
    rt::TokioIo,
};
use tokio::net::TcpStream;
use tower::{BoxError, Service, ServiceExt as _};

use crate::connection::{dns::HttpResolver, pool};

/// The hosts that never use the proxy, because it would connect to its own machine instead.
const LOOPBACK_HOSTS: &str = "localhost,127.0.0.0/8,::1";

/// Opens a TCP connection to a server, or a tunnel to it.
#[derive(Clone)]
pub(super) struct ProxyConnector {
    matcher: Arc<Matcher>,
    resolver: HttpResolver,
}

impl ProxyConnector {
    /// Reads `HTTPS_PROXY` and `NO_PROXY`, in upper or lower case.
    pub(super) fn from_env(resolver: HttpResolver) -> Self {
        let proxy = read_variable("HTTPS_PROXY");

        // The matcher ignores a value that it cannot parse. Do not log it: it may have a password.
        let any_server = Uri::from_static("https://example.com");
        if !proxy.is_empty()
            && Self::new(&proxy, "", resolver)
                .proxy_for(&any_server)
                .is_none()
        {
            tracing::warn!("ignoring HTTPS_PROXY, which must have the form http://host:port");
        }

        Self::new(&proxy, &read_variable("NO_PROXY"), resolver)
    }

    fn new(proxy: &str, no_proxy: &str, resolver: HttpResolver) -> Self {
        let matcher = Matcher::builder()
            .https(proxy)
            .no(format!("{LOOPBACK_HOSTS},{no_proxy}"));
        let matcher = Arc::new(matcher.build_lossy());
        Self { matcher, resolver }
    }

    /// Returns the proxy for `server`, if it needs one. The proxy's URI has no credentials.
    pub(super) fn proxy_for(&self, server: &Uri) -> Option<Intercept> {
        // `NO_PROXY` lists names without their final dot.
        let host = server.host()?.trim_end_matches('.');
        let origin = format!("{}://{host}", server.scheme()?);
        self.matcher.intercept(&origin.parse().ok()?)
    }
}

impl Service<Uri> for ProxyConnector {
    type Response = TokioIo<TcpStream>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, server: Uri) -> Self::Future {
        let tcp = pool::tcp_connector(self.resolver);
        let Some(proxy) = self.proxy_for(&server) else {
            return tcp.oneshot(server).err_into().boxed();
        };

        // Any other kind of proxy would be sent its password in plain text.
        if proxy.uri().scheme() != Some(&Scheme::HTTP) {
            let problem = "HTTPS_PROXY must have the form http://host:port";
            return std::future::ready(Err(problem.into())).boxed();
        }

        let mut tunnel = Tunnel::new(proxy.uri().clone(), tcp);
        if let Some(credentials) = proxy.basic_auth() {
            tunnel = tunnel.with_auth(credentials.clone());
        }
        tunnel.oneshot(server).err_into().boxed()
    }
}

/// Returns the first non-empty value of a variable in upper or lower case, or an empty string.
fn read_variable(name: &str) -> String {
    let spellings = [name.to_owned(), name.to_ascii_lowercase()];
    let mut values = spellings.iter().flat_map(std::env::var);
    values.find(|value| !value.is_empty()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_remote_https_servers_outside_no_proxy_use_the_proxy() {
        let connector = ProxyConnector::new(
            "http://me:secret@proxy:3128",
            ".svc, 10.0.0.0/8",
            HttpResolver::Backend,
        );
        for (server, expected) in [
            ("https://s3.amazonaws.com/locks", Some("http://proxy:3128/")),
            ("http://169.254.169.254/latest", None),
            ("https://minio.storage.svc:9000", None),
            ("https://minio.storage.svc.:9000", None),
            ("https://10.1.2.3", None),
            ("https://localhost:9000", None),
            ("https://[::1]:9000", None),
        ] {
            let proxy = connector.proxy_for(&Uri::from_static(server));
            let uri = proxy.map(|proxy| proxy.uri().to_string());
            assert_eq!(uri.as_deref(), expected, "{server}");
        }
    }
}

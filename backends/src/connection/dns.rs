//! Resolves the host names of servers.
//!
//! Every backend resolves a name here before it connects, so that a look-up that fails or hangs is
//! reported as a DNS problem, and not as a server that is down. This is also where the addresses of
//! metadata services are refused, whether a policy or a server's redirect has named them.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    task::{Context, Poll},
    time::Duration,
    vec,
};

use futures::future::BoxFuture;
use hyper_util::client::legacy::connect::dns::Name;
use pawl_lock::{BackendError, backend::ErrorCategory};
use tokio::{net::lookup_host, time::timeout};

/// The most time that a look-up is given. A health check waits for 5 s, and must still learn the
/// cause.
const MAX_LOOKUP_TIMEOUT: Duration = Duration::from_millis(4_500);

/// The metadata services that have no link-local address: those of Alibaba, Azure and Oracle.
const METADATA_SERVICES: [Ipv4Addr; 3] = [
    Ipv4Addr::new(100, 100, 100, 200),
    Ipv4Addr::new(168, 63, 129, 16),
    Ipv4Addr::new(192, 0, 0, 192),
];

/// A host has no address that a backend may connect to.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LookupError {
    #[error(
        "cannot resolve the host name {host} ({cause}): check the name and DNS; add a trailing \
         dot to skip the search domains"
    )]
    Unresolved { host: String, cause: String },
    #[error("refusing to connect to {host}: it is a link-local address or a metadata service")]
    Forbidden { host: String },
}

impl From<&LookupError> for BackendError {
    fn from(error: &LookupError) -> Self {
        Self::not_applied(ErrorCategory::Connection, error.to_string())
    }
}

/// Returns the addresses of `host`, which is a DNS name or an IP address without brackets. Leaves
/// out link-local addresses and metadata services, and fails if no other address remains.
///
/// `dial_timeout` is the time that the caller has for the whole connection. The look-up gives up
/// shortly before, so that its error is reported instead of the caller's timeout.
pub(crate) async fn resolve(
    host: &str,
    port: u16,
    dial_timeout: Duration,
) -> Result<Vec<SocketAddr>, LookupError> {
    let mut addresses = resolve_any(host, port, dial_timeout).await?;
    addresses.retain(|address| !is_forbidden(address.ip()));
    if addresses.is_empty() {
        let host = host.to_owned();
        return Err(LookupError::Forbidden { host });
    }
    Ok(addresses)
}

async fn resolve_any(
    host: &str,
    port: u16,
    dial_timeout: Duration,
) -> Result<Vec<SocketAddr>, LookupError> {
    let limit = (dial_timeout / 10 * 9).min(MAX_LOOKUP_TIMEOUT);
    let cause = match timeout(limit, lookup_host((host, port))).await {
        Ok(Ok(addresses)) => return Ok(addresses.collect()),
        Ok(Err(error)) => resolver_message(&error),
        Err(_) => format!("no response from DNS within {limit:?}"),
    };

    let host = host.to_owned();
    Err(LookupError::Unresolved { host, cause })
}

/// Fails if the host of a URL is a forbidden IP address. hyper's connector does not pass an IP
/// address to its resolver.
pub(crate) fn check_ip_literal(host: &str) -> Result<(), LookupError> {
    if host
        .trim_matches(['[', ']'])
        .parse()
        .is_ok_and(is_forbidden)
    {
        let host = host.to_owned();
        return Err(LookupError::Forbidden { host });
    }
    Ok(())
}

fn is_forbidden(address: IpAddr) -> bool {
    let address = match address.to_canonical() {
        IpAddr::V4(address) => {
            return address.is_link_local() || METADATA_SERVICES.contains(&address);
        }
        IpAddr::V6(address) => address,
    };

    match address.segments() {
        // NAT64 (RFC 6052) reaches the IPv4 address in the last four bytes.
        [0x64, 0xff9b, ..] => {
            let [.., a, b, c, d] = address.octets();
            is_forbidden([a, b, c, d].into())
        }
        // The metadata services of AWS, Google and Oracle.
        [0xfd00, 0xec2, ..] | [0xfd20, 0xce, ..] | [.., 0xa9fe, 0xa9fe] => true,
        _ => address.is_unicast_link_local(),
    }
}

/// Returns the system resolver's own message, without the standard library's introduction.
fn resolver_message(error: &io::Error) -> String {
    let message = error.to_string();
    let introduction = "failed to lookup address information: ";
    message.trim_start_matches(introduction).to_owned()
}

/// Adapts [`resolve`] to hyper's connector.
#[derive(Clone, Copy, Debug)]
pub(crate) enum HttpResolver {
    /// For a server that stores locks.
    Backend,
    /// For a service that provides the process's cloud identity, which may be a metadata service.
    IdentityService,
}

impl tower::Service<Name> for HttpResolver {
    type Response = vec::IntoIter<SocketAddr>;
    type Error = LookupError;
    type Future = BoxFuture<'static, Result<Self::Response, LookupError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), LookupError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let resolver = *self;
        // The connector sets the port itself, and its timeout starts only after the look-up.
        Box::pin(async move {
            let addresses = match resolver {
                Self::Backend => resolve(name.as_str(), 0, Duration::MAX).await,
                Self::IdentityService => resolve_any(name.as_str(), 0, Duration::MAX).await,
            };
            Ok(addresses?.into_iter())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_metadata_service_is_refused_however_it_is_written() {
        let resolve = |host| resolve(host, 80, Duration::MAX);
        for host in [
            "169.254.169.254",
            // These two are not IP addresses for Rust, so the system's resolver converts them.
            "2852039166",
            "0xa9.0xfe.0xa9.0xfe",
            "168.63.129.16",
            "100.100.100.200",
            "fd00:0ec2::254",
            "fd20:ce::254",
            "fe80::1",
            "::ffff:168.63.129.16",
            "64:ff9b::a83f:8110",
        ] {
            let result = resolve(host).await;
            assert!(
                matches!(result, Err(LookupError::Forbidden { .. })),
                "{host}: {result:?}"
            );
        }

        for host in ["127.0.0.1", "10.0.0.1", "fd00::1", "64:ff9b::808:808"] {
            assert!(resolve(host).await.is_ok(), "{host}");
        }
    }
}

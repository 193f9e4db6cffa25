//! The sidecar's address.

use std::path::PathBuf;

use hyper::http::uri::Authority;

/// Where the sidecar listens.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Address {
    Tcp(Authority),
    Unix(PathBuf),
}

impl Address {
    /// Parses `http://HOST:PORT` or `unix:/PATH`. The port may be absent, and a slash may follow.
    pub(super) fn parse(url: &str) -> Option<Self> {
        if let Some(path) = url.strip_prefix("unix:") {
            return (!path.is_empty()).then(|| Self::Unix(path.into()));
        }

        let text = url.strip_prefix("http://")?;
        let text = text.strip_suffix('/').unwrap_or(text);
        let authority: Authority = text.parse().ok()?;

        let has_valid_port = authority.port_u16().is_some() || authority.host() == text;
        let is_valid = has_valid_port && !authority.host().is_empty() && !text.contains('@');
        is_valid.then_some(Self::Tcp(authority))
    }

    pub(super) fn host_header(&self) -> &str {
        match self {
            Self::Tcp(authority) => authority.as_str(),
            Self::Unix(_) => "localhost",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_has_nothing_but_a_host_and_a_port() {
        for (url, host) in [("http://[::1]:46/", "[::1]:46"), ("http://pawl", "pawl")] {
            assert_eq!(Address::parse(url).unwrap().host_header(), host);
        }

        for rest in ["", ":46", "u:p@pawl:46", "pawl:65536", "pawl/v1", "pawl?a"] {
            assert_eq!(Address::parse(&format!("http://{rest}")), None, "{rest}");
        }
    }
}

//! The paths and verbs of the API.

use pawl_lock::{
    Key,
    name::{
        InvalidName,
        percent::{PercentError, decode},
    },
};

/// A call of the API.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verb {
    /// Acquire the key of the path.
    Acquire,
    /// Acquire the keys of the body.
    AcquireSeveral,
    /// Acquire the key of the path, unless its run is done.
    Once,
    /// Show the holders of a key.
    Inspect,
    /// Show the leases, holds and waiters of a policy.
    Overview,
    /// Compare a fencing token.
    Fence,
    /// Show a lease.
    Show,
    /// Renew a lease.
    Renew,
    /// Release a lease.
    Release,
    /// Follow the changes of a lease.
    Events,
}

/// The route of a request.
#[derive(Clone, Copy, Debug)]
pub struct Route<'a> {
    /// The pattern of the path, for spans.
    pub pattern: &'static str,
    /// The policy or the lease's handle, as it was written.
    pub name: &'a str,
    /// The rest of the path. In a route with a key it is the key, as it was written: see [`key`].
    pub key: &'a str,
    /// The verb of the request's method, if the path has that method.
    pub verb: Option<Verb>,
    verbs: &'static [(&'static str, Verb)],
}

/// The problem with a key in a path.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PathKeyError {
    /// It cannot be decoded.
    #[error("{0}")]
    Percent(#[from] PercentError),
    /// A slash that a program on the way may remove: two in a row, or one at either end.
    #[error(
        "a slash that follows another, or begins or ends the key, is lost on some ways; write such slashes as %2F, or send the key in \"keys\" of a JSON body"
    )]
    Slash,
    /// It is not a valid key after it is decoded.
    #[error("{0}")]
    Name(#[from] InvalidName),
}

impl Verb {
    /// The fields that its body may have.
    pub fn fields(self) -> &'static [&'static str] {
        const ACQUIRE: &[&str] = &[
            "keys", "ttl", "wait", "owner", "mode", "renew", "maxHold", "minHold", "bind",
            "notice", "events", "keep",
        ];
        match self {
            Self::AcquireSeveral => &ACQUIRE[..ACQUIRE.len() - 1],
            Self::Acquire => &ACQUIRE[1..ACQUIRE.len() - 1],
            Self::Once => &ACQUIRE[1..],
            Self::Renew => &["ttl"],
            Self::Fence => &["fencingToken"],
            Self::Inspect | Self::Overview | Self::Show | Self::Release | Self::Events => &[],
        }
    }
}

impl<'a> Route<'a> {
    /// The route of a path; nothing for an unknown path.
    pub fn parse(method: &str, path: &'a str) -> Option<Self> {
        use Verb::{
            Acquire, AcquireSeveral, Events, Fence, Inspect, Once, Overview, Release, Renew, Show,
        };
        let mut segments = path.strip_prefix("/v1/")?.splitn(3, '/');
        let (kind, name, rest) = (segments.next()?, segments.next()?, segments.next());
        let (pattern, verbs): (_, &[_]) = match (kind, rest) {
            ("locks", None) => (
                "/v1/locks/{policy}",
                &[("GET", Overview), ("POST", AcquireSeveral)],
            ),
            ("locks", Some(_)) => (
                "/v1/locks/{policy}/{key}",
                &[("GET", Inspect), ("POST", Acquire)],
            ),
            ("once", Some(_)) => ("/v1/once/{policy}/{key}", &[("POST", Once)]),
            ("fences", Some(_)) => ("/v1/fences/{policy}/{key}", &[("POST", Fence)]),
            ("leases", None) => (
                "/v1/leases/{leaseId}",
                &[("GET", Show), ("DELETE", Release)],
            ),
            ("leases", Some("renew")) => ("/v1/leases/{leaseId}/renew", &[("POST", Renew)]),
            ("leases", Some("events")) => ("/v1/leases/{leaseId}/events", &[("GET", Events)]),
            _ => return None,
        };
        let key = rest.unwrap_or_default();
        let verb = verbs.iter().find(|(known, _)| *known == method);
        Some(Self {
            pattern,
            name,
            key,
            verb: verb.map(|(_, verb)| *verb),
            verbs,
        })
    }

    /// The methods of the route, as `Allow` names them.
    pub fn allow(self) -> String {
        let methods: Vec<&str> = self.verbs.iter().map(|(method, _)| *method).collect();
        methods.join(", ")
    }
}

/// Decodes a key from the rest of a path. Percent-encoding is removed once, and the result must be a valid key. Slashes
/// that clients and proxies merge must be encoded.
///
/// # Errors
/// [`PathKeyError`].
pub fn key(path: &str) -> Result<Key, PathKeyError> {
    let is_whole = path.is_empty() || path.split('/').all(|segment| !segment.is_empty());
    if !is_whole {
        return Err(PathKeyError::Slash);
    }
    Ok(Key::try_new(&decode(path)?)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_leads_to_one_route_or_none() {
        for (method, path, verb, name, key) in [
            ("GET", "/v1/locks/p", Verb::Overview, "p", ""),
            ("GET", "/v1/locks/", Verb::Overview, "", ""),
            ("POST", "/v1/locks/p/a/b", Verb::Acquire, "p", "a/b"),
            ("POST", "/v1/locks/p/", Verb::Acquire, "p", ""),
            ("DELETE", "/v1/leases/7", Verb::Release, "7", ""),
            ("POST", "/v1/leases/7/renew", Verb::Renew, "7", "renew"),
            ("GET", "/v1/leases/7/events", Verb::Events, "7", "events"),
            ("POST", "/v1/fences/p/renew", Verb::Fence, "p", "renew"),
        ] {
            let route = Route::parse(method, path).unwrap();
            let found = (route.verb, route.name, route.key);
            assert_eq!(found, (Some(verb), name, key), "{path}");
        }
        for path in [
            "/v1/leases/7/",
            "/v1/leases/7/renew/",
            "/v1/fences/p",
            "/v1/locks",
            "/v1",
            "/v2/locks/p",
            "//v1/locks/p",
            "/",
        ] {
            assert!(Route::parse("GET", path).is_none(), "{path}");
        }
    }

    #[test]
    fn a_key_is_decoded_once() {
        for (path, expected) in [
            ("account/42", Ok("account/42")),
            ("account%2F42", Ok("account/42")),
            ("account%2f42", Ok("account/42")),
            ("%61%3A%40", Ok("a:@")),
            ("%252F", Ok("%2F")),
            ("https:%2F%2Fexample.com%2F", Ok("https://example.com/")),
            ("a+b,c;d=e~$f!(g)'*", Ok("a+b,c;d=e~$f!(g)'*")),
            ("%c3%a4%20%7B%7d%7c", Ok("\u{e4} {}|")),
            ("%", Err(PathKeyError::Percent(PercentError::Digits))),
            ("%ff", Err(PathKeyError::Percent(PercentError::Utf8))),
            ("a//b", Err(PathKeyError::Slash)),
            ("a/", Err(PathKeyError::Slash)),
            ("/a", Err(PathKeyError::Slash)),
            ("/", Err(PathKeyError::Slash)),
        ] {
            assert_eq!(
                key(path).as_ref().map(Key::as_str),
                expected.as_ref().map(|key| &**key),
                "{path}"
            );
        }
        for wrong in [
            "",
            ".",
            "..",
            "%2e",
            "%2E%2e",
            "a/../b",
            "a/%2e%2e/b",
            "a%2F..%2Fb",
            "%00",
            "a%0d%0ab",
            "%7f",
            "%c2%85",
        ] {
            assert!(
                matches!(key(wrong), Err(PathKeyError::Name(_))),
                "{wrong}: {:?}",
                key(wrong)
            );
        }
        assert!(key(&"x".repeat(253)).is_ok());
        assert!(key(&"x".repeat(254)).is_err());
    }
}

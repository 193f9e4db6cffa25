//! Maps request methods and paths to the API's verbs.

use pawl_lock::{
    Key,
    name::{
        InvalidNameError,
        percent::{PercentDecodeError, decode},
    },
};

/// An operation of the API, selected by a request's method and path.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ApiVerb {
    /// Acquire the key in the path.
    Acquire,
    /// Acquire all the keys in the body.
    AcquireMultiple,
    /// Acquire the key in the path, unless its mark lists the occurrence as done.
    Once,
    /// Get whether a run of the key in the path is done.
    InspectRun,
    /// Remove the mark of the key in the path.
    Forget,
    /// Get the holders of a key.
    Inspect,
    /// List the leases, holds and waiters of a policy.
    Overview,
    /// List the leases, holds and waiters of all policies.
    OverviewOfAll,
    /// List the keys of a policy that any sidecar holds.
    ListKeys,
    /// List the keys of a policy that have a mark.
    ListMarks,
    /// End the lease that holds a key with a given token.
    Break,
    /// Get the state of a lease.
    GetLease,
    /// Renew a lease.
    Renew,
    /// Release a lease.
    Release,
    /// Stream the events of a lease.
    WatchLease,
    /// Check whether a policy grants locks.
    Status,
    /// Check whether all policies grant locks.
    StatusOfAll,
    /// Get the version of the sidecar.
    Version,
}

/// A request path that matched one of the API's patterns, split into its parts.
#[derive(Clone, Copy, Debug)]
pub struct Route<'a> {
    /// The pattern that matched, such as `/v1/locks/{policy}`. Tracing spans record it instead of
    /// the path.
    pub pattern: &'static str,
    /// The policy name or the lease id, exactly as it appears in the path.
    pub policy_or_lease_id: &'a str,
    /// The rest of the path. In routes that have a key, this is the percent-encoded key: see
    /// [`decode_key`].
    pub tail: &'a str,
    /// The verb that the request's method selects, or `None` if the path does not allow that
    /// method.
    pub verb: Option<ApiVerb>,
    /// All methods that the path allows, each with its verb.
    verbs: &'static [(&'static str, ApiVerb)],
}

/// Why the key in a path is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PathKeyError {
    /// The percent-encoding is invalid.
    #[error("{0}")]
    PercentEncoding(#[from] PercentDecodeError),
    /// The key has a slash that clients or proxies may remove: two in a row, or one at either end.
    #[error(
        "clients and proxies may drop leading, trailing or repeated slashes; encode them as %2F, \
         or send the key in the \"keys\" field of a JSON body"
    )]
    EmptySegment,
    /// The decoded string is not a valid key.
    #[error("{0}")]
    InvalidName(#[from] InvalidNameError),
}

impl ApiVerb {
    /// Returns whether this verb accepts fields in the request body.
    pub(super) const fn has_body(self) -> bool {
        matches!(
            self,
            Self::Acquire | Self::AcquireMultiple | Self::Once | Self::Renew | Self::Break
        )
    }

    /// Returns whether this verb accepts parameters in the query string.
    pub(super) const fn has_query(self) -> bool {
        matches!(
            self,
            Self::Release
                | Self::InspectRun
                | Self::Forget
                | Self::ListKeys
                | Self::ListMarks
                | Self::Overview
                | Self::OverviewOfAll
        )
    }
}

impl<'a> Route<'a> {
    /// Matches a path against the API's patterns. Returns `None` if the path is unknown.
    pub fn parse(method: &str, path: &'a str) -> Option<Self> {
        use ApiVerb::{
            Acquire, AcquireMultiple, Break, Forget, GetLease, Inspect, InspectRun, ListKeys,
            ListMarks, Once, Overview, OverviewOfAll, Release, Renew, Version, WatchLease,
        };

        let mut segments = path.strip_prefix("/v1/")?.splitn(3, '/');
        let kind = segments.next()?;
        let policy_or_lease_id = segments.next();
        let rest = segments.next();

        let (pattern, verbs): (_, &[_]) = match (kind, rest) {
            ("locks", None) if policy_or_lease_id.is_none() => {
                ("/v1/locks", &[("GET", OverviewOfAll)])
            }
            ("version", None) if policy_or_lease_id.is_none() => {
                ("/v1/version", &[("GET", Version)])
            }
            ("status", None) if policy_or_lease_id.is_none() => {
                ("/v1/status", &[("GET", ApiVerb::StatusOfAll)])
            }
            _ if policy_or_lease_id.is_none() => return None,
            ("status", None) => ("/v1/status/{policy}", &[("GET", ApiVerb::Status)]),
            ("locks", None) => (
                "/v1/locks/{policy}",
                &[("GET", Overview), ("POST", AcquireMultiple)],
            ),
            ("locks", Some(_)) => (
                "/v1/locks/{policy}/{key}",
                &[("GET", Inspect), ("POST", Acquire)],
            ),
            ("keys", None) => ("/v1/keys/{policy}", &[("GET", ListKeys)]),
            ("marks", None) => ("/v1/marks/{policy}", &[("GET", ListMarks)]),
            ("once", Some(_)) => (
                "/v1/once/{policy}/{key}",
                &[("GET", InspectRun), ("POST", Once), ("DELETE", Forget)],
            ),
            ("breaks", Some(_)) => ("/v1/breaks/{policy}/{key}", &[("POST", Break)]),
            ("leases", None) => (
                "/v1/leases/{leaseId}",
                &[("GET", GetLease), ("DELETE", Release)],
            ),
            ("leases", Some("renew")) => ("/v1/leases/{leaseId}/renew", &[("POST", Renew)]),
            ("leases", Some("events")) => ("/v1/leases/{leaseId}/events", &[("GET", WatchLease)]),
            _ => return None,
        };

        let tail = rest.unwrap_or_default();
        let verb = verbs.iter().find(|(known, _)| *known == method);
        Some(Self {
            pattern,
            policy_or_lease_id: policy_or_lease_id.unwrap_or_default(),
            tail,
            verb: verb.map(|(_, verb)| *verb),
            verbs,
        })
    }

    /// Returns the route's methods, formatted for the `Allow` header.
    pub fn allowed_methods(self) -> String {
        let methods: Vec<&str> = self.verbs.iter().map(|(method, _)| *method).collect();
        methods.join(", ")
    }
}

/// Decodes a key from the tail of a path. Percent-encoding is removed exactly once. Slashes that
/// clients or proxies might merge must be encoded.
///
/// # Errors
/// Returns a [`PathKeyError`] if `path` has an empty segment, cannot be decoded, or does not decode
/// to a valid key.
pub fn decode_key(path: &str) -> Result<Key, PathKeyError> {
    let has_empty_segment = !path.is_empty() && path.split('/').any(str::is_empty);
    if has_empty_segment {
        return Err(PathKeyError::EmptySegment);
    }

    Ok(Key::try_new(&decode(path)?)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_paths_are_split_into_their_parts_and_others_are_rejected() {
        for (method, path, verb, policy_or_lease_id, tail) in [
            ("GET", "/v1/locks", ApiVerb::OverviewOfAll, "", ""),
            ("GET", "/v1/locks/p", ApiVerb::Overview, "p", ""),
            ("GET", "/v1/locks/", ApiVerb::Overview, "", ""),
            ("POST", "/v1/locks/p/a/b", ApiVerb::Acquire, "p", "a/b"),
            ("POST", "/v1/locks/p/", ApiVerb::Acquire, "p", ""),
            ("DELETE", "/v1/leases/7", ApiVerb::Release, "7", ""),
            ("POST", "/v1/leases/7/renew", ApiVerb::Renew, "7", "renew"),
            (
                "GET",
                "/v1/leases/7/events",
                ApiVerb::WatchLease,
                "7",
                "events",
            ),
            ("POST", "/v1/breaks/p/renew", ApiVerb::Break, "p", "renew"),
        ] {
            let route = Route::parse(method, path).unwrap();
            let found = (route.verb, route.policy_or_lease_id, route.tail);
            assert_eq!(found, (Some(verb), policy_or_lease_id, tail), "{path}");
        }

        for path in [
            "/v1/leases/7/",
            "/v1/leases/7/renew/",
            "/v1/breaks/p",
            "/v1/leases",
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
            (
                "%",
                Err(PathKeyError::PercentEncoding(
                    PercentDecodeError::InvalidEscape,
                )),
            ),
            (
                "%ff",
                Err(PathKeyError::PercentEncoding(
                    PercentDecodeError::InvalidUtf8,
                )),
            ),
            ("a//b", Err(PathKeyError::EmptySegment)),
            ("a/", Err(PathKeyError::EmptySegment)),
            ("/a", Err(PathKeyError::EmptySegment)),
            ("/", Err(PathKeyError::EmptySegment)),
        ] {
            assert_eq!(
                decode_key(path).as_ref().map(Key::as_str),
                expected.as_ref().map(|key| &**key),
                "{path}"
            );
        }

        for invalid in [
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
                matches!(decode_key(invalid), Err(PathKeyError::InvalidName(_))),
                "{invalid}: {:?}",
                decode_key(invalid)
            );
        }

        let longest = "x".repeat(253);
        assert!(decode_key(&longest).is_ok());
        assert!(decode_key(&format!("{longest}x")).is_err());
    }
}

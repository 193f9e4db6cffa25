//! `spec.keys`: which keys may be locked, and how many.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::key_pattern::{DOT_SEGMENT, GRAMMAR};
use crate::rule::Rule;
use crate::rule::condition::{At, Test::Matches};

/// Which keys may be locked, and how many at a time.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Keys {
    /// Prefix of each key's name at the backend. Default empty: the policy's namespace and name, so that the keys of
    /// two policies are always separate. Policies with the same prefix share their keys and exclude each other. Up to
    /// 63 characters of letters, digits and ._:/@-, the first a letter, a digit or /.
    #[schemars(
        length(max = 63),
        regex(pattern = "^([A-Za-z0-9/][A-Za-z0-9._:/@-]*)?$")
    )]
    pub prefix: String,
    /// Keys that may be locked; any other key is refused. Slashes separate segments. A * matches any characters within
    /// one segment, ** as the last segment matches one or more whole segments: account/* matches account/42, account/**
    /// also account/42/card. 1 to 64 patterns of 1 to 253 characters. Default: the one pattern `**`, every key.
    #[schemars(
        length(min = 1, max = 64),
        inner(length(min = 1, max = 253)),
        extend("x-kubernetes-list-type" = "set")
    )]
    pub allow: Vec<String>,
    /// Maximum number of keys that one sidecar holds at a time with this policy; above it an acquire is refused with
    /// 429. 1 to 100000. Default 10000.
    #[schemars(range(min = 1, max = 100_000))]
    pub max_held: u32,
    /// Maximum number of callers that wait in one sidecar at a time with this policy; above it an acquire is refused
    /// with 429. 1 to 100000. Default 10000.
    #[schemars(range(min = 1, max = 100_000))]
    pub max_waiters: u32,
    /// Maximum number of marks of finished runs that one sidecar has written and that still count; above it `once` is
    /// refused with 429. 1 to 100000. Default 10000.
    #[schemars(range(min = 1, max = 100_000))]
    pub max_marks: u32,
}

impl Default for Keys {
    fn default() -> Self {
        Self {
            prefix: String::new(),
            allow: vec!["**".to_owned()],
            max_held: 10_000,
            max_waiters: 10_000,
            max_marks: 10_000,
        }
    }
}

pub(crate) fn rules() -> Vec<Rule> {
    vec![
        Rule::texts(
            At::Each("allow"),
            Matches(GRAMMAR.into()),
            "must be key patterns: text without control characters and without / at its start or end, with ** only as the last segment",
        ),
        Rule::texts(
            At::Each("allow"),
            !Matches(DOT_SEGMENT.into()),
            "must not have a segment . or .., which no key has",
        ),
    ]
}

//! `spec.keys`: which keys may be locked, and how many.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::key_pattern::{DOT_SEGMENT, GRAMMAR};
use crate::rule::ValidationRule;
use crate::rule::condition::{StringField, StringTest::Matches};

/// Which keys may be locked, and how many at a time.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct KeysSpec {
    /// Prefix of each key's name at the backend. Policies with the same prefix share their keys and
    /// exclude each other, but only in the same server, database and schema, and on the
    /// `kubernetes` backend only within one namespace. Up to 63 letters, digits and characters from
    /// `._:/@-`, starting with a letter, a digit or `/`. Default empty, which uses the policy's
    /// namespace and name, so that the keys of different policies never collide.
    #[schemars(
        length(max = 63),
        regex(pattern = "^([A-Za-z0-9/][A-Za-z0-9._:/@-]*)?$")
    )]
    pub prefix: String,
    /// Patterns of the keys that may be locked. Any other key is refused. Slashes separate
    /// segments. `*` matches any characters within one segment, and `**` as the last segment
    /// matches one or more whole segments. For example, `account/*` matches `account/42`, and
    /// `account/**` also matches `account/42/card`. 1 to 64 patterns of 1 to 253 characters.
    /// Default: the single pattern `**`, which allows every key.
    #[schemars(
        length(min = 1, max = 64),
        inner(length(min = 1, max = 253)),
        extend("x-kubernetes-list-type" = "set")
    )]
    pub allow: Vec<String>,
    /// Patterns of the keys of which the sidecar logs every lease, and every caller that skips a
    /// held key. They are written as in `allow`. 1 to 64 patterns of 1 to 253 characters. If unset,
    /// it logs only `once` runs, losses, and the leases that last until their first renewal.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 64),
        inner(length(min = 1, max = 253)),
        extend("x-kubernetes-list-type" = "set")
    )]
    pub log: Option<Vec<String>>,
    /// Maximum number of keys that one sidecar may hold at a time under this policy. Further
    /// acquires are refused with status 429. 1 to 100000. Default 10000.
    #[schemars(range(min = 1, max = 100_000))]
    pub max_held: u32,
    /// Maximum number of callers that may wait in one sidecar at a time under this policy. Further
    /// acquires are refused with status 429. 1 to 100000. Default 10000.
    #[schemars(range(min = 1, max = 100_000))]
    pub max_waiters: u32,
}

impl Default for KeysSpec {
    fn default() -> Self {
        Self {
            prefix: String::new(),
            allow: vec!["**".to_owned()],
            log: None,
            max_held: 10_000,
            max_waiters: 10_000,
        }
    }
}

pub(crate) fn rules() -> Vec<ValidationRule> {
    let lists = [StringField::List("allow"), StringField::OptionalList("log")];
    lists.into_iter().flat_map(pattern_rules).collect()
}

fn pattern_rules(list: StringField) -> [ValidationRule; 2] {
    [
        ValidationRule::all_strings(
            list,
            Matches(GRAMMAR.into()),
            "must be valid key patterns: no control characters, no leading or trailing /, and ** \
             only as the last segment",
        ),
        ValidationRule::all_strings(
            list,
            !Matches(DOT_SEGMENT.into()),
            "must not contain a . or .. segment, because keys cannot contain one",
        ),
    ]
}

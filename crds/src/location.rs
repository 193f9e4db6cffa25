//! Where a policy stores its keys, and which changes to that location are forbidden.
//!
//! Sidecars pick up a policy change at different times: seconds apart, or not at all while they are
//! disconnected. If the change points to another server, a key can meanwhile have two holders, one
//! on each server. Such a change is therefore forbidden when the purpose is `Correctness`
//! (invariant: One backend for each key). The API server enforces this with the CEL rules below,
//! and the operator and running sidecars enforce it too.

use kube::core::{Reason, Rule as CelRule};
use serde::{Deserialize, Serialize};

use crate::{Backend, Chosen, Purpose, Violation};

/// Where a policy stores its keys, together with its purpose, which determines whether that
/// location may change.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StorageLocation {
    /// The policy's `spec.purpose`.
    pub purpose: Purpose,
    /// The policy's `spec.backend`.
    pub backend: Backend,
    /// The policy's `spec.keys.prefix`.
    pub prefix: String,
}

impl StorageLocation {
    /// Returns the reasons why a policy must not move from this location to `next`. The result is
    /// empty if the change is allowed.
    ///
    /// Changing credentials, TLS settings or timeouts is allowed, and so is changing some of the
    /// addresses of a cluster. Changing only the purpose is allowed too, so the check can be
    /// bypassed in two steps: first the purpose, then the server.
    pub fn forbids(&self, next: &Self) -> Vec<Violation> {
        if self.purpose != Purpose::Correctness && next.purpose != Purpose::Correctness {
            return Vec::new();
        }

        rules()
            .into_iter()
            .filter(|rule| !(rule.stays)(self, next))
            .map(|rule| Violation::new(format!("spec.{}", rule.field), rule.message))
            .collect()
    }
}

/// A rule that compares a policy before and after a change (`oldSelf` and `self` in CEL).
struct Rule {
    field: &'static str,
    message: String,
    cel: String,
    /// The Rust equivalent of `cel`. Takes the old location, then the new one.
    stays: fn(&StorageLocation, &StorageLocation) -> bool,
}

/// The end of each rule's message, which explains the restriction and what to do instead.
const WAY_OUT: &str = "with purpose Correctness, since sidecars read a change at different times and one key would have two holders: \
     delete the policy and create it anew, then the operator waits until the leases of the old one have ended";

fn rules() -> Vec<Rule> {
    vec![
        Rule {
            field: "backend",
            message: format!("must stay with the same server and schema {WAY_OUT}"),
            cel: same_server(),
            stays: |old, new| is_same_server(&old.backend, &new.backend),
        },
        Rule {
            field: "keys.prefix",
            message: format!("must stay as it is {WAY_OUT}"),
            cel: "self.keys.prefix == oldSelf.keys.prefix".to_owned(),
            stays: |old, new| old.prefix == new.prefix,
        },
    ]
}

/// Returns the CEL rules for the schema of `spec`. They use `oldSelf`, so the API server evaluates
/// them only on updates.
pub(crate) fn cel_rules() -> impl Iterator<Item = CelRule> {
    let neither_is_correctness =
        "self.purpose != 'Correctness' && oldSelf.purpose != 'Correctness'";
    rules().into_iter().map(move |rule| {
        CelRule::new(format!("({neither_is_correctness}) || ({})", rule.cel))
            .message(rule.message.as_str())
            .reason(Reason::FieldValueForbidden)
            .field_path(format!(".{}", rule.field))
    })
}

/// Matches the end of a Postgres URL: the slash, the database name, and any socket parameters.
const DATABASE: &str = "/[A-Za-z0-9_-]+([?].*)?$";
/// Matches the server list that precedes the database name, without the scheme and the user name.
/// In a socket URL, it matches the empty string.
const SERVERS: &str = "[^/@]*";
/// Matches the host and port at the end of an etcd URL.
const ADDRESS: &str = "[^/]+$";

/// Returns the CEL equivalent of [`is_same_server`].
///
/// Only backends of class Safe are compared, because a `Correctness` policy cannot use any other.
fn same_server() -> String {
    let both_use = |kind: &str, extra_conditions: &str| {
        format!("(has(self.backend.{kind}) && has(oldSelf.backend.{kind}){extra_conditions})")
    };

    // The servers of a cluster may be added and replaced, so one server in common is enough.
    let servers = |policy: &str| {
        format!(
            "{policy}.backend.postgres.url.find('{SERVERS}{DATABASE}').split('/')[0].split(',')"
        )
    };
    let new_servers = servers("self");
    let old_servers = servers("oldSelf");
    let postgres = format!(
        " && self.backend.postgres.url.find('{DATABASE}') == oldSelf.backend.postgres.url.find('{DATABASE}')\
         \x20&& {new_servers}.exists(x, x in {old_servers})\
         \x20&& self.backend.postgres.schema == oldSelf.backend.postgres.schema"
    );

    let etcd = format!(
        " && self.backend.etcd.endpoints.exists(x, oldSelf.backend.etcd.endpoints.exists(y, x.find('{ADDRESS}') == y.find('{ADDRESS}')))"
    );

    let zookeeper = " && self.backend.zookeeper.chroot == oldSelf.backend.zookeeper.chroot\
         \x20&& self.backend.zookeeper.servers.exists(x, x in oldSelf.backend.zookeeper.servers)";

    let bucket_field = |policy: &str, name: &str| {
        format!("(has({policy}.backend.bucket.{name}) ? {policy}.backend.bucket.{name} : '')")
    };
    let bucket = ["url", "endpoint"].map(|name| {
        format!(
            " && {} == {}",
            bucket_field("self", name),
            bucket_field("oldSelf", name)
        )
    });

    [
        both_use("postgres", &postgres),
        both_use("etcd", &etcd),
        both_use("zookeeper", zookeeper),
        both_use("kubernetes", ""),
        both_use("bucket", &bucket.concat()),
    ]
    .join(" || ")
}

/// Returns whether two backends store their keys in the same place.
fn is_same_server(old: &Backend, new: &Backend) -> bool {
    match (old.chosen(), new.chosen()) {
        (Some(Chosen::Postgres(old)), Some(Chosen::Postgres(new))) => {
            is_same_database(&old.url, &new.url) && old.schema == new.schema
        }
        (Some(Chosen::Etcd(old)), Some(Chosen::Etcd(new))) => {
            let was_listed = |url: &String| {
                old.endpoints
                    .iter()
                    .any(|old_url| address(old_url) == address(url))
            };
            new.endpoints.iter().any(was_listed)
        }
        (Some(Chosen::Zookeeper(old)), Some(Chosen::Zookeeper(new))) => {
            old.chroot == new.chroot
                && new
                    .servers
                    .iter()
                    .any(|server| old.servers.contains(server))
        }
        (Some(Chosen::Kubernetes(_)), Some(Chosen::Kubernetes(_))) => true,
        (Some(Chosen::Bucket(old)), Some(Chosen::Bucket(new))) => {
            old.url == new.url && old.endpoint == new.endpoint
        }
        _ => false,
    }
}

/// Returns whether two Postgres URLs name the same database and have at least one server in common.
fn is_same_database(old_url: &str, new_url: &str) -> bool {
    let (old_servers, old_database) = database(old_url);
    let (new_servers, new_database) = database(new_url);

    let is_common = |server| new_servers.split(',').any(|new| new == server);
    old_database == new_database && old_servers.split(',').any(is_common)
}

/// Splits a Postgres URL into its server list and its database name, including any socket
/// parameters.
fn database(url: &str) -> (&str, &str) {
    let after_scheme = url.split_once("://").map_or(url, |(_, rest)| rest);
    let after_user = after_scheme
        .rsplit_once('@')
        .map_or(after_scheme, |(_, rest)| rest);
    after_user.split_once('/').unwrap_or((after_user, ""))
}

fn address(url: &str) -> &str {
    url.rsplit_once('/').map_or(url, |(_, address)| address)
}

//! Where a policy stores its keys, and which changes of that place are refused.
//!
//! Sidecars read a change at different times, some seconds apart, or not at all while they are cut off. If the change leads to
//! another server, one key has two holders in between: one at each server. With purpose `Correctness` such a change is therefore
//! refused: by the API server (the rules below are part of the definition), by the operator and by a running sidecar.

use kube::core::{Reason, Rule as CelRule};
use serde::{Deserialize, Serialize};

use crate::{Backend, Chosen, Purpose, Violation};

/// Where a policy stores its keys, and the purpose, which decides whether that may change.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StorageLocation {
    /// `spec.purpose`.
    pub purpose: Purpose,
    /// `spec.backend`.
    pub backend: Backend,
    /// `spec.keys.prefix`.
    pub prefix: String,
}

impl StorageLocation {
    /// The reasons why a policy that is served here must not be served at `next`. Empty if the change is allowed.
    ///
    /// A change of credentials, TLS or times keeps the place, and so does a change of some addresses of the same
    /// cluster. So does a change of the purpose alone: a policy that is changed in two steps, first the purpose, is not
    /// protected.
    pub fn forbids(&self, next: &Self) -> Vec<Violation> {
        if self.purpose != Purpose::Correctness && next.purpose != Purpose::Correctness {
            return Vec::new();
        }
        let broken = rules().into_iter().filter(|rule| !(rule.stays)(self, next));
        broken
            .map(|rule| Violation::new(format!("spec.{}", rule.field), rule.message))
            .collect()
    }
}

/// A rule over a policy and its successor, `oldSelf` and `self` in the CEL text.
struct Rule {
    field: &'static str,
    message: String,
    cel: String,
    stays: fn(&StorageLocation, &StorageLocation) -> bool,
}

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

/// The rules for the schema of `spec`. They use `oldSelf`, so the API server evaluates them on updates only.
pub(crate) fn cel_rules() -> impl Iterator<Item = CelRule> {
    let neither = "self.purpose != 'Correctness' && oldSelf.purpose != 'Correctness'";
    rules().into_iter().map(move |rule| {
        CelRule::new(format!("({neither}) || ({})", rule.cel))
            .message(rule.message.as_str())
            .reason(Reason::FieldValueForbidden)
            .field_path(format!(".{}", rule.field))
    })
}

/// Matches the name of a Postgres database with its slash, and the socket that may follow it.
const DATABASE: &str = "/[A-Za-z0-9_-]+([?].*)?$";
/// Matches the servers before it, without the scheme and the user's name. Matches the empty string for a socket.
const SERVERS: &str = "[^/@]*";
/// Matches host and port.
const ADDRESS: &str = "[^/]+$";

/// Only backends of class Safe are compared, because a policy for Correctness has no other.
fn same_server() -> String {
    let both = |kind: &str, same: &str| {
        format!("(has(self.backend.{kind}) && has(oldSelf.backend.{kind}){same})")
    };
    // Servers of a cluster may be added and replaced, so one common server is enough.
    let servers = |policy: &str| {
        format!(
            "{policy}.backend.postgres.url.find('{SERVERS}{DATABASE}').split('/')[0].split(',')"
        )
    };
    let (new, old) = (servers("self"), servers("oldSelf"));
    let postgres = format!(
        " && self.backend.postgres.url.find('{DATABASE}') == oldSelf.backend.postgres.url.find('{DATABASE}')\
         \x20&& {new}.exists(x, x in {old})\
         \x20&& self.backend.postgres.schema == oldSelf.backend.postgres.schema"
    );
    let etcd = format!(
        " && self.backend.etcd.endpoints.exists(x, oldSelf.backend.etcd.endpoints.exists(y, x.find('{ADDRESS}') == y.find('{ADDRESS}')))"
    );
    let zookeeper = " && self.backend.zookeeper.chroot == oldSelf.backend.zookeeper.chroot\
         \x20&& self.backend.zookeeper.servers.exists(x, x in oldSelf.backend.zookeeper.servers)";
    let field = |policy: &str, name: &str| {
        format!("(has({policy}.backend.bucket.{name}) ? {policy}.backend.bucket.{name} : '')")
    };
    let bucket = ["url", "endpoint"]
        .map(|name| format!(" && {} == {}", field("self", name), field("oldSelf", name)));
    [
        both("postgres", &postgres),
        both("etcd", &etcd),
        both("zookeeper", zookeeper),
        both("kubernetes", ""),
        both("bucket", &bucket.concat()),
    ]
    .join(" || ")
}

fn is_same_server(old: &Backend, new: &Backend) -> bool {
    match (old.chosen(), new.chosen()) {
        (Some(Chosen::Postgres(old)), Some(Chosen::Postgres(new))) => {
            is_same_database(&old.url, &new.url) && old.schema == new.schema
        }
        (Some(Chosen::Etcd(old)), Some(Chosen::Etcd(new))) => {
            let is_old =
                |url: &String| old.endpoints.iter().any(|old| address(old) == address(url));
            new.endpoints.iter().any(is_old)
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

/// Whether two URLs name the same database and have at least one server in common.
fn is_same_database(old: &str, new: &str) -> bool {
    let ((old_servers, old), (new_servers, new)) = (database(old), database(new));
    let is_common = |server| new_servers.split(',').any(|new| new == server);
    old == new && old_servers.split(',').any(is_common)
}

/// Splits a URL into its servers, and its database with the socket that may follow it.
fn database(url: &str) -> (&str, &str) {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let place = rest.rsplit_once('@').map_or(rest, |(_, place)| place);
    place.split_once('/').unwrap_or((place, ""))
}

fn address(url: &str) -> &str {
    url.rsplit_once('/').map_or(url, |(_, address)| address)
}

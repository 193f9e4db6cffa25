//! Describes where a policy stores its locks, so that people can compare two sidecars.
//!
//! The text is only displayed. [`pawl_crds::is_same_server`] decides what a move is, and whatever
//! that compares must appear here.

use pawl_backends::kubernetes::server_from_kubeconfig;
use pawl_crds::{RedisTopology, SelectedBackend};

use crate::engine::BackendConfig;

/// Returns all that selects the location, without a password, as in `postgres at
/// postgres://db/app, schema pawl, keys.prefix shop`. `prefix` is the policy's `keys.prefix`.
pub(super) fn describe_location(config: &BackendConfig, prefix: &str) -> String {
    let BackendConfig {
        spec,
        namespace,
        policy,
        ..
    } = config;
    let keys = match prefix {
        "" => format!("policy {namespace}/{policy}"),
        prefix => format!("keys.prefix {prefix}"),
    };
    let Some(backend) = spec.selected() else {
        return keys;
    };

    let details = match backend {
        SelectedBackend::Redis(redis) => match redis.topology() {
            Some(RedisTopology::Sentinel(sentinel)) => format!(", database {}", sentinel.database),
            _ => String::new(),
        },
        SelectedBackend::Postgres(postgres) => format!(", schema {}", postgres.schema),
        SelectedBackend::Kubernetes(_) => {
            let server = server_from_kubeconfig().map_or_default(|it| format!(" at {it}"));
            format!("{server}, namespace {namespace}")
        }
        // Their addresses say it all.
        SelectedBackend::Redlock(_)
        | SelectedBackend::Etcd(_)
        | SelectedBackend::Zookeeper(_)
        | SelectedBackend::Bucket(_)
        | SelectedBackend::Memory(_) => String::new(),
    };
    format!("{backend}{details}, {keys}")
}

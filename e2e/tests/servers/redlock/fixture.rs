//! Configurations, requests and raw access to the nodes, for the Redlock tests.

use std::{sync::Arc, time::Duration};

use pawl_backends::{
    Scope,
    redlock::{RedlockBackend, RedlockConfig},
};
use pawl_e2e::{
    harness::{AcquireRequestExt as _, BackendHandle, acquire_request, ttl},
    server::{
        redis::{RedisOptions, RedisServer},
        redlock::RedisNodes,
    },
};
use pawl_kit::clock::Clock;
use pawl_lock::{Namespace, PolicyName, backend::AcquireRequest, lease::QueueOrder};
use serde_json::{Value, json};

/// How long a backend waits for one node.
pub(super) const NODE_TIMEOUT: Duration = Duration::from_millis(500);

/// A `max_ttl` that is so short that new nodes count towards the quorum almost immediately.
pub(super) const SHORT_MAX_TTL: Duration = Duration::from_millis(100);

/// The Redis key under which each node stores the lock that [`attempt`] requests.
pub(super) const HEAD_KEY: &str = "pawl:redlock:{faults/redlock|key/a}";

pub(super) fn scope() -> Scope {
    let namespace = Namespace::try_new("faults").unwrap();
    Scope::for_policy(&namespace, &PolicyName::try_new("redlock").unwrap())
}

/// Creates a backend with [`NODE_TIMEOUT`] and opens its connections, without starting its
/// background task.
pub(super) async fn open_backend(config: RedlockConfig) -> BackendHandle {
    let config = RedlockConfig {
        node_timeout: Some(NODE_TIMEOUT),
        ..config
    };
    let backend = RedlockBackend::new(config, scope(), rand::random(), Clock::system()).unwrap();
    let handle = BackendHandle::new(Arc::new(backend));

    // The check opens the connections. Some tests expect it to fail.
    drop(handle.backend.check().await);
    handle
}

/// Like [`open_backend`], for the nodes at `urls`. A node counts towards the quorum only after it
/// has been up for `max_ttl`.
pub(super) async fn open_backend_at(urls: Vec<String>, max_ttl: Duration) -> BackendHandle {
    open_backend(RedlockConfig {
        max_ttl: ttl(max_ttl),
        ..RedlockConfig::new(urls)
    })
    .await
}

/// Starts three nodes that count at once, even with the default `maxTtl`.
pub(super) fn start_old_nodes() -> [RedisServer; 3] {
    [(); 3].map(|()| RedisServer::start(RedisOptions::default()))
}

/// Returns the spec of a policy with default settings.
pub(super) fn default_spec(nodes: &[RedisServer]) -> Value {
    json!({"backend": RedisNodes::backend_of(nodes), "acquire": {"order": "Any"}})
}

/// Builds an exclusive try-lock for `key/a`. Its order is `Any`, because Redlock has no queue.
pub(super) fn attempt(ttl: Duration) -> AcquireRequest {
    AcquireRequest {
        order: QueueOrder::Any,
        ..acquire_request("key/a").with_ttl(ttl)
    }
}

/// Returns whether the node stores a hold of an [`attempt`].
pub(super) fn has_hold(node: &RedisServer) -> bool {
    let head: Option<String> = node.run(&["GET", HEAD_KEY]);
    // The head ends with the owner of its hold, and `somebody` is the default owner of a request.
    head.is_some_and(|head| head.ends_with("somebody"))
}

/// Stores the key as free on the node, with `token` as its last token.
pub(super) fn set_token(node: &RedisServer, token: u64) {
    let _: String = node.run(&["SET", HEAD_KEY, &format!("pawl1 {token} -")]);
}

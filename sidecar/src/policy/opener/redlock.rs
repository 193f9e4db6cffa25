//! Opens the backend for `spec.backend.redlock`.

use std::sync::Arc;

use pawl_backends::{
    Participant,
    redlock::{RedlockBackend, RedlockConfig},
};
use pawl_crds::{ApiDuration, conditions::reasons};
use pawl_kit::clock::Clock;
use pawl_lock::Backend;

use super::{
    redis::{credentials_source, tls_source},
    secrets::{LOGIN_FILES, PolicySecrets},
};
use crate::engine::{BackendConfig, OpenError};

/// Opens a Redlock backend over the policy's Redis nodes.
pub(super) fn open(
    redlock: &pawl_crds::RedlockSpec,
    config: &BackendConfig,
    participant: Participant,
    secrets: &PolicySecrets,
    clock: &Clock,
) -> Result<Arc<dyn Backend>, OpenError> {
    let pawl_crds::RedlockSpec {
        nodes,
        node_timeout,
        credentials_secret_ref,
        tls,
        keep_tokens,
    } = redlock;

    let uses_tls = nodes.iter().any(|node| node.url.starts_with("rediss://"));
    let tls = if uses_tls {
        Some(tls_source(secrets, &tls.clone().unwrap_or_default())?)
    } else {
        None
    };

    let defaults = RedlockConfig::new(nodes.iter().map(|node| node.url.as_str()));
    let redlock = RedlockConfig {
        credentials: credentials_source(
            secrets,
            LOGIN_FILES,
            credentials_secret_ref.as_ref(),
            None,
        )?,
        tls,
        node_timeout: node_timeout.map(ApiDuration::as_std),
        max_ttl: config.max_ttl,
        keep_tokens: keep_tokens.map_or(defaults.keep_tokens, ApiDuration::as_std),
        participant,
        ..defaults
    };

    let process_id = rand::random();
    RedlockBackend::new(redlock, config.scope.clone(), process_id, clock.clone())
        .map(|backend| Arc::new(backend) as _)
        .map_err(|error| OpenError {
            reason: reasons::INVALID,
            message: format!("spec.backend.redlock: {error}"),
        })
}

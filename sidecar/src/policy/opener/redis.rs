//! Opens the backend for `spec.backend.redis`.

use std::sync::Arc;

use pawl_backends::{
    Participant,
    redis::{
        RedisBackend, RedisClusterBackend, RedisConfig, SentinelConfig,
        connection::{CredentialsSource, RedisCredentials, TlsSource},
        errors::RedisBackendError,
    },
};
use pawl_crds::{
    ApiDuration, CredentialsSecretRef, EvictionMode, RecoveryPauseMode, RedisSentinel,
    RedisTopology, conditions::reasons,
};
use pawl_lock::{
    Backend,
    backend::{CallOutcome, ErrorCategory},
    url::UrlParts,
};
use percent_encoding::percent_decode_str;

use super::secrets::{LOGIN_FILES, LoginFiles, PolicySecrets, SENTINEL_LOGIN_FILES};
use crate::engine::{BackendConfig, OpenError};

/// Opens a Redis backend: standalone, behind Sentinels, or a cluster.
pub(super) fn open(
    redis: &pawl_crds::RedisSpec,
    config: &BackendConfig,
    participant: Participant,
    secrets: &PolicySecrets,
) -> Result<Arc<dyn Backend>, OpenError> {
    let pawl_crds::RedisSpec {
        url: _,
        sentinel: _,
        cluster,
        credentials_secret_ref,
        tls,
        tls_verify: _,
        wait_replicas,
        eviction,
        recovery_pause,
        keep_tokens,
    } = redis;

    // Only a standalone server has a URL. Sentinels and clusters list their nodes instead.
    let (url, sentinel) = match redis.topology() {
        Some(RedisTopology::Standalone(url)) => (url, None),
        Some(RedisTopology::Sentinel(sentinel)) => ("", Some(sentinel_config(sentinel, secrets)?)),
        Some(RedisTopology::Cluster(_)) => ("", None),
        None => {
            return Err(invalid_spec(
                "must have exactly one of url, sentinel, cluster",
            ));
        }
    };
    let (url, user) = split_user(url);
    let tls = if redis.uses_tls() {
        Some(tls_source(secrets, &tls.clone().unwrap_or_default())?)
    } else {
        None
    };

    let defaults = RedisConfig::new(url);
    let redis = RedisConfig {
        credentials: credentials_source(
            secrets,
            LOGIN_FILES,
            credentials_secret_ref.as_ref(),
            user,
        )?,
        tls,
        sentinel,
        wait_replicas: *wait_replicas,
        allow_eviction: *eviction == EvictionMode::Allow,
        recovery_pause: *recovery_pause != Some(RecoveryPauseMode::Disabled),
        ttl: config.ttl,
        keep_tokens: keep_tokens.map_or(defaults.keep_tokens, ApiDuration::as_std),
        participant,
        ..defaults
    };

    let scope = config.scope.clone();
    let process_id = rand::random();
    let backend: Result<Arc<dyn Backend>, _> = match cluster {
        Some(cluster) => RedisClusterBackend::new(redis, cluster.nodes.clone(), scope, process_id)
            .map(|backend| Arc::new(backend) as _),
        None => RedisBackend::new(redis, scope, process_id).map(|backend| Arc::new(backend) as _),
    };
    backend.map_err(|error| invalid_spec(&error.to_string()))
}

fn sentinel_config(
    sentinel: &RedisSentinel,
    secrets: &PolicySecrets,
) -> Result<SentinelConfig, OpenError> {
    let RedisSentinel {
        master_name,
        nodes,
        database,
        credentials_secret_ref,
    } = sentinel;
    Ok(SentinelConfig {
        primary: master_name.clone(),
        nodes: nodes.clone(),
        database: *database,
        credentials: credentials_source(
            secrets,
            SENTINEL_LOGIN_FILES,
            credentials_secret_ref.as_ref(),
            None,
        )?,
    })
}

/// Returns a source that reads the credentials from the policy's secret files.
pub(super) fn credentials_source(
    secrets: &PolicySecrets,
    files: LoginFiles,
    secret_ref: Option<&CredentialsSecretRef>,
    user: Option<String>,
) -> Result<CredentialsSource, OpenError> {
    let read_login = secrets.login_source(files, secret_ref, user)?;
    let source = CredentialsSource::new(move || {
        let login = read_login().map_err(|error| RedisBackendError {
            reason: Some(reasons::SECRET_MISSING),
            ..setup_error(ErrorCategory::Config, &error)
        })?;
        Ok(RedisCredentials {
            username: login.username,
            password: login.password,
        })
    });
    Ok(source.with_secrets_fingerprint(secrets.fingerprint_source()))
}

/// Returns a source of the TLS configuration for connections to Redis.
pub(super) fn tls_source(
    secrets: &PolicySecrets,
    tls: &pawl_crds::TlsSpec,
) -> Result<TlsSource, OpenError> {
    let read_tls = secrets.tls_source(tls)?;
    Ok(TlsSource::new(move || {
        read_tls().map_err(|error| setup_error(ErrorCategory::Tls, &error))
    }))
}

/// Builds the error for a connection that could not be set up. Its outcome is "not applied",
/// because nothing was sent to the server.
fn setup_error(category: ErrorCategory, error: &dyn std::error::Error) -> RedisBackendError {
    RedisBackendError::new(category, CallOutcome::NotApplied, error.to_string())
}

fn invalid_spec(message: &str) -> OpenError {
    OpenError {
        reason: reasons::INVALID,
        message: format!("spec.backend.redis: {message}"),
    }
}

/// Splits the user name off a URL, and returns the remaining URL and the name. Policy validation
/// guarantees that the URL has no password.
fn split_user(url: &str) -> (String, Option<String>) {
    let url = UrlParts::split(url);
    let user = percent_decode_str(url.user).decode_utf8_lossy();

    let without_user = format!("{}://{}{}", url.scheme, url.server, url.path);
    (without_user, (!user.is_empty()).then(|| user.into_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_name_moves_from_the_url_to_the_login() {
        for (url, bare, user) in [
            ("redis://redis:6379/0", "redis://redis:6379/0", None),
            ("rediss://me@redis/1", "rediss://redis/1", Some("me")),
            ("redis://me%40corp@redis", "redis://redis", Some("me@corp")),
            ("redis://@redis", "redis://redis", None),
            ("unix:///run/redis.sock", "unix:///run/redis.sock", None),
        ] {
            let user = user.map(str::to_owned);
            assert_eq!(split_user(url), (bare.to_owned(), user), "{url}");
        }
    }
}

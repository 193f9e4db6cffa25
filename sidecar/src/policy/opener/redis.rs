//! Opens the backend for `spec.backend.redis`.

use std::sync::Arc;

use pawl_backends::redis::{
    Redis, RedisCluster, RedisConfig, SentinelConfig,
    connection::{Credentials, CredentialsSource, TlsSource},
    errors::Failure,
};
use pawl_crds::{
    ApiDuration, Eviction, RedisSentinel, RedisTopology, SecretRef, conditions::reasons,
};
use pawl_lock::{
    Backend,
    backend::{CallOutcome, ErrorCategory},
};

use super::files::{Files, LOGIN, LoginFiles, SENTINEL_LOGIN};
use crate::engine::{BackendConfig, OpenError};

/// Opens a Redis backend: standalone, behind Sentinels, or a cluster.
pub(super) fn open(
    redis: &pawl_crds::Redis,
    config: &BackendConfig,
    files: &Files,
) -> Result<Arc<dyn Backend>, OpenError> {
    let pawl_crds::Redis {
        url: _,
        sentinel: _,
        cluster,
        credentials_secret_ref,
        tls,
        wait_replicas,
        eviction,
        keep_tokens,
    } = redis;

    let (url, sentinel) = match redis.topology() {
        Some(RedisTopology::Standalone(url)) => (url, None),
        Some(RedisTopology::Sentinel(sentinel)) => ("", Some(sentinel_config(sentinel, files)?)),
        Some(RedisTopology::Cluster(_)) => ("", None),
        None => return Err(invalid("must have exactly one of url, sentinel, cluster")),
    };
    let (url, user) = without_user(url);
    let tls = if redis.uses_tls() {
        Some(tls_source(files, &tls.clone().unwrap_or_default())?)
    } else {
        None
    };

    let defaults = RedisConfig::new(url);
    let redis = RedisConfig {
        credentials: credentials(files, LOGIN, credentials_secret_ref.as_ref(), user)?,
        tls,
        sentinel,
        wait_replicas: *wait_replicas,
        allow_eviction: *eviction == Eviction::Allow,
        remember: keep_tokens.map_or(defaults.remember, ApiDuration::as_std),
        ..defaults
    };

    let scope = config.scope.clone();
    let process = rand::random();
    let backend: Result<Arc<dyn Backend>, _> = match cluster {
        Some(cluster) => RedisCluster::new(redis, cluster.nodes.clone(), scope, process)
            .map(|backend| Arc::new(backend) as _),
        None => Redis::new(redis, scope, process).map(|backend| Arc::new(backend) as _),
    };
    backend.map_err(|error| invalid(&error.to_string()))
}

fn sentinel_config(sentinel: &RedisSentinel, files: &Files) -> Result<SentinelConfig, OpenError> {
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
        credentials: credentials(files, SENTINEL_LOGIN, credentials_secret_ref.as_ref(), None)?,
    })
}

/// Returns a source that reads the credentials from the policy's secret files.
pub(super) fn credentials(
    files: &Files,
    login: LoginFiles,
    named: Option<&SecretRef>,
    user: Option<String>,
) -> Result<CredentialsSource, OpenError> {
    let login = files.login(login, named, user)?;
    let source = CredentialsSource::new(move || {
        let login = login().map_err(|error| failure(ErrorCategory::Config, &error))?;
        Ok(Credentials {
            username: login.username,
            password: login.password,
        })
    });
    Ok(source.with_version(files.version()))
}

/// Returns a source of the TLS configuration for connections to Redis.
pub(super) fn tls_source(files: &Files, tls: &pawl_crds::Tls) -> Result<TlsSource, OpenError> {
    let configuration = files.tls(tls)?;
    Ok(TlsSource::new(move || {
        configuration().map_err(|error| failure(ErrorCategory::Tls, &error))
    }))
}

/// Builds the error for a connection that could not be set up, so that nothing was sent to the
/// server.
fn failure(category: ErrorCategory, error: &dyn std::error::Error) -> Failure {
    Failure::new(category, CallOutcome::NotApplied, error.to_string())
}

fn invalid(message: &str) -> OpenError {
    OpenError {
        reason: reasons::INVALID,
        message: format!("spec.backend.redis: {message}"),
    }
}

/// Splits the user name off a URL, and returns the remaining URL and the name. Policy validation
/// guarantees that the URL has no password.
fn without_user(url: &str) -> (String, Option<String>) {
    let parts = url.split_once("://").and_then(|(scheme, rest)| {
        let (user, host) = rest.split_once('@')?;
        Some((format!("{scheme}://{host}"), user.to_owned()))
    });
    match parts {
        Some((url, user)) => (url, Some(user).filter(|user| !user.is_empty())),
        None => (url.to_owned(), None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_name_moves_from_the_url_to_the_login() {
        for (url, bare, user) in [
            ("redis://redis:6379/0", "redis://redis:6379/0", None),
            ("rediss://me@redis/1", "rediss://redis/1", Some("me")),
            ("redis://@redis", "redis://redis", None),
            ("unix:///run/redis.sock", "unix:///run/redis.sock", None),
        ] {
            let user = user.map(str::to_owned);
            assert_eq!(without_user(url), (bare.to_owned(), user), "{url}");
        }
    }
}

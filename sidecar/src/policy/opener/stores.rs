//! Opens the compare-and-swap backends that use a server: etcd, ZooKeeper, Kubernetes and buckets.

use std::{sync::Arc, time::Duration};

use pawl_backends::{
    Login, ValueSource,
    bucket::{Bucket, BucketConfig},
    etcd::{Etcd, EtcdConfig},
    kubernetes::{ApiAccess, Budget, Kubernetes, KubernetesConfig},
    zookeeper::{Zookeeper, ZookeeperConfig},
};
use pawl_crds::{SecretRef, Tls, conditions::reasons};
use pawl_kit::clock::Clock;
use pawl_lock::{Backend, BackendError, backend::ErrorCategory};

use super::files::{Files, LOGIN};
use crate::engine::{BackendConfig, OpenError};

type Opened = Result<Arc<dyn Backend>, OpenError>;

pub(super) fn etcd(
    spec: &pawl_crds::Etcd,
    config: &BackendConfig,
    files: &Files,
    clock: &Clock,
) -> Opened {
    let pawl_crds::Etcd {
        endpoints,
        credentials_secret_ref,
        tls,
    } = spec;

    let has_tls = endpoints.iter().any(|url| url.starts_with("https://"));
    let opened = Etcd::open(EtcdConfig {
        login: login(files, credentials_secret_ref.as_ref())?,
        tls: has_tls.then(|| trust(files, tls.as_ref())).transpose()?,
        files: Arc::new(files.version()),
        max_ttl: config.max_ttl,
        ..EtcdConfig::new(endpoints.clone(), config.scope.clone(), clock.clone())
    });

    Ok(Arc::new(opened.map_err(|url| OpenError {
        reason: reasons::INVALID,
        message: format!("spec.backend.etcd: {url} is not http://host:port or https://host:port"),
    })?))
}

pub(super) fn zookeeper(
    spec: &pawl_crds::Zookeeper,
    config: &BackendConfig,
    files: &Files,
    clock: &Clock,
) -> Opened {
    let pawl_crds::Zookeeper {
        servers,
        chroot,
        credentials_secret_ref,
        tls,
    } = spec;

    Ok(Arc::new(Zookeeper::open(ZookeeperConfig {
        servers: servers.clone(),
        chroot: chroot.clone(),
        login: login(files, credentials_secret_ref.as_ref())?,
        tls: tls
            .as_ref()
            .map(|tls| trust(files, Some(tls)))
            .transpose()?,
        files: Arc::new(files.version()),
        scope: config.scope.clone(),
        unused_after: Duration::from_mins(2),
        clock: clock.clone(),
    })))
}

pub(super) fn kubernetes(config: &BackendConfig, budget: &Budget, clock: &Clock) -> Opened {
    Ok(Arc::new(Kubernetes::open(KubernetesConfig {
        namespace: config.namespace.clone(),
        policy: config.policy.clone(),
        scope: config.scope.clone(),
        access: ApiAccess::Inferred,
        budget: budget.clone(),
        unused_after: Duration::from_mins(10),
        clock: clock.clone(),
    })))
}

pub(super) fn bucket(
    spec: &pawl_crds::Bucket,
    config: &BackendConfig,
    files: &Files,
    clock: &Clock,
) -> Opened {
    let pawl_crds::Bucket {
        url,
        endpoint,
        region,
        credentials_secret_ref,
        tls,
    } = spec;

    Ok(Arc::new(Bucket::open(BucketConfig {
        url: url.clone(),
        endpoint: endpoint.clone(),
        region: region.clone(),
        login: login(files, credentials_secret_ref.as_ref())?,
        tls: trust(files, tls.as_ref())?,
        files: Arc::new(files.version()),
        scope: config.scope.clone(),
        unused_after: Duration::from_hours(1),
        clock: clock.clone(),
    })))
}

/// Returns a source of the policy's credentials, which yields `None` if the policy references no
/// Secret.
fn login(
    files: &Files,
    named: Option<&SecretRef>,
) -> Result<ValueSource<Option<Login>>, OpenError> {
    let read = files.login(LOGIN, named, None)?;
    let missing = |message| {
        BackendError::not_applied(ErrorCategory::Config, message)
            .with_reason(reasons::SECRET_MISSING)
    };

    Ok(Arc::new(move || {
        let login = read().map_err(|error| missing(error.to_string()))?;
        match (login.username, login.password) {
            (_, None) => Ok(None),
            (Some(username), Some(password)) => Ok(Some(Login { username, password })),
            (None, _) => Err(missing(
                "the Secret of the login has no key username".to_owned(),
            )),
        }
    }))
}

/// Returns a source of the TLS configuration. Without `tls`, it trusts the system's certificate
/// authorities.
fn trust(
    files: &Files,
    tls: Option<&Tls>,
) -> Result<ValueSource<Arc<rustls::ClientConfig>>, OpenError> {
    let read = files.tls(&tls.cloned().unwrap_or_default())?;
    Ok(Arc::new(move || {
        read().map_err(|error| BackendError::not_applied(ErrorCategory::Tls, error.to_string()))
    }))
}

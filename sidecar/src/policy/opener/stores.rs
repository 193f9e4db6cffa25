//! Opens the compare-and-swap backends that use a server: etcd, ZooKeeper, Kubernetes and buckets.

use std::{sync::Arc, time::Duration};

use pawl_backends::{
    Login, Participant, ValueSource,
    bucket::{Bucket, BucketConfig, IdentityHosts},
    etcd::{Etcd, EtcdConfig},
    kubernetes::{ApiAccess, Kubernetes, KubernetesConfig, RequestBudget},
    zookeeper::{Zookeeper, ZookeeperConfig},
};
use pawl_crds::{CredentialsSecretRef, TlsSpec, conditions::reasons};
use pawl_kit::clock::Clock;
use pawl_lock::{Backend, BackendError, backend::ErrorCategory, url::UrlParts};

use super::{
    PolicyTrust,
    secrets::{LOGIN_FILES, PolicySecrets},
};
use crate::engine::{BackendConfig, OpenError};

type OpenResult = Result<Arc<dyn Backend>, OpenError>;

pub(super) fn open_etcd(
    spec: &pawl_crds::EtcdSpec,
    config: &BackendConfig,
    participant: Participant,
    secrets: &PolicySecrets,
    clock: &Clock,
) -> OpenResult {
    let pawl_crds::EtcdSpec {
        endpoints,
        credentials_secret_ref,
        tls,
    } = spec;

    let has_tls = endpoints.iter().any(|url| url.starts_with("https://"));
    let opened = Etcd::open(EtcdConfig {
        login: login_source(secrets, credentials_secret_ref.as_ref())?,
        tls: has_tls
            .then(|| tls_source(secrets, tls.as_ref()))
            .transpose()?,
        secrets_fingerprint: Arc::new(secrets.fingerprint_source()),
        max_ttl: config.max_ttl,
        participant,
        ..EtcdConfig::new(endpoints.clone(), config.scope.clone(), clock.clone())
    });

    Ok(Arc::new(opened.map_err(|url| OpenError {
        reason: reasons::INVALID,
        message: format!(
            "spec.backend.etcd: {url} must have the form http://host:port or https://host:port"
        ),
    })?))
}

pub(super) fn open_zookeeper(
    spec: &pawl_crds::ZookeeperSpec,
    config: &BackendConfig,
    participant: Participant,
    secrets: &PolicySecrets,
    clock: &Clock,
) -> OpenResult {
    let pawl_crds::ZookeeperSpec {
        servers,
        chroot,
        credentials_secret_ref,
        tls,
    } = spec;

    Ok(Arc::new(Zookeeper::open(ZookeeperConfig {
        servers: servers.clone(),
        chroot: chroot.clone(),
        login: login_source(secrets, credentials_secret_ref.as_ref())?,
        tls: tls
            .as_ref()
            .map(|tls| tls_source(secrets, Some(tls)))
            .transpose()?,
        secrets_fingerprint: Arc::new(secrets.fingerprint_source()),
        scope: config.scope.clone(),
        participant,
        unused_after: Duration::from_mins(2),
        clock: clock.clone(),
    })))
}

pub(super) fn open_kubernetes(
    config: &BackendConfig,
    participant: Participant,
    budget: &RequestBudget,
    clock: &Clock,
) -> OpenResult {
    Ok(Arc::new(Kubernetes::open(KubernetesConfig {
        namespace: config.namespace.clone(),
        policy: config.policy.clone(),
        scope: config.scope.clone(),
        participant,
        access: ApiAccess::Inferred,
        budget: budget.clone(),
        unused_after: Duration::from_mins(10),
        clock: clock.clone(),
    })))
}

pub(super) fn open_bucket(
    spec: &pawl_crds::BucketSpec,
    config: &BackendConfig,
    participant: Participant,
    secrets: &PolicySecrets,
    trust: &PolicyTrust,
    clock: &Clock,
) -> OpenResult {
    let pawl_crds::BucketSpec {
        url,
        endpoint,
        region,
        server_side_encryption,
        kms_key_id,
        checksum,
        credentials_secret_ref,
        tls,
    } = spec;

    // The authorities of an untrusted policy could vouch for a false token service.
    let identity_tls = tls.as_ref().filter(|_| *trust == PolicyTrust::Trusted);

    Ok(Arc::new(Bucket::open(BucketConfig {
        url: url.clone(),
        endpoint: endpoint.clone(),
        region: region.clone(),
        server_side_encryption: server_side_encryption.clone(),
        kms_key_id: kms_key_id.clone(),
        checksum: checksum.clone(),
        requires_safe_class: config.requires_safe_class,
        login: login_source(secrets, credentials_secret_ref.as_ref())?,
        identity_hosts: identity_hosts(spec, trust)?,
        identity_tls: tls_source(secrets, identity_tls)?,
        tls: tls_source(secrets, tls.as_ref())?,
        secrets_fingerprint: Arc::new(secrets.fingerprint_source()),
        scope: config.scope.clone(),
        participant,
        unused_after: Duration::from_hours(1),
        clock: clock.clone(),
    })))
}

/// Returns the only servers that may receive the process's cloud identity, or `None` if the policy
/// is trusted or does not use that identity.
fn identity_hosts(
    spec: &pawl_crds::BucketSpec,
    trust: &PolicyTrust,
) -> Result<Option<IdentityHosts>, OpenError> {
    let (
        PolicyTrust::Untrusted {
            cloud_identity_hosts,
        },
        None,
    ) = (trust, &spec.credentials_secret_ref)
    else {
        return Ok(None);
    };

    let tls = spec.tls.clone().unwrap_or_default();
    if tls.server_name.is_some() {
        return Err(OpenError {
            reason: reasons::INVALID,
            message: "spec.backend.bucket.tls.serverName: cannot be used with the pod's cloud \
                      identity, which is only sent to a server whose certificate matches its host \
                      name; remove it, or set credentialsSecretRef"
                .to_owned(),
        });
    }

    let scheme = UrlParts::split(&spec.url).scheme;
    Ok(Some(IdentityHosts {
        listed: cloud_identity_hosts.clone(),
        provider: tls.ca_secret_ref.is_none().then(|| scheme.to_owned()),
    }))
}

/// Returns a source of the policy's credentials, which yields `None` if the policy references no
/// Secret.
fn login_source(
    secrets: &PolicySecrets,
    secret_ref: Option<&CredentialsSecretRef>,
) -> Result<ValueSource<Option<Login>>, OpenError> {
    let read = secrets.login_source(LOGIN_FILES, secret_ref, None)?;
    let missing = |message| {
        BackendError::not_applied(ErrorCategory::Config, message)
            .with_reason(reasons::SECRET_MISSING)
    };
    let no_username = match secret_ref {
        Some(secret) => format!(
            "the Secret {} has no username key; set credentialsSecretRef.usernameKey or \
             credentialsSecretRef.username",
            secret.name
        ),
        None => "the backend's URL has a password but no username".to_owned(),
    };

    Ok(Arc::new(move || {
        let login = read().map_err(|error| missing(error.to_string()))?;
        match (login.username, login.password) {
            (_, None) => Ok(None),
            (Some(username), Some(password)) => Ok(Some(Login { username, password })),
            (None, _) => Err(missing(no_username.clone())),
        }
    }))
}

/// Returns a source of the TLS configuration. Without `tls`, it trusts the system's certificate
/// authorities.
fn tls_source(
    secrets: &PolicySecrets,
    tls: Option<&TlsSpec>,
) -> Result<ValueSource<Arc<rustls::ClientConfig>>, OpenError> {
    let read = secrets.tls_source(&tls.cloned().unwrap_or_default())?;
    Ok(Arc::new(move || {
        read().map_err(|error| BackendError::not_applied(ErrorCategory::Tls, error.to_string()))
    }))
}

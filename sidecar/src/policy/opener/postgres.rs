//! Opens the backend for `spec.backend.postgres`.

use std::sync::Arc;

use pawl_backends::{
    Participant,
    postgres::{
        Credentials, CredentialsSource, Endpoint, PostgresBackend, PostgresConfig, PostgresMode,
        SchemaName, TlsSource,
    },
};
use pawl_crds::conditions::reasons;
use pawl_kit::clock::Clock;
use pawl_lock::{Backend, Owner};

use super::secrets::{LOGIN_FILES, PolicySecrets};
use crate::engine::{BackendConfig, OpenError};

/// Opens a Postgres backend in advisory or row mode.
pub(super) fn open(
    postgres: &pawl_crds::PostgresSpec,
    config: &BackendConfig,
    participant: Participant,
    secrets: &PolicySecrets,
    identity: &Owner,
    clock: &Clock,
) -> Result<Arc<dyn Backend>, OpenError> {
    let pawl_crds::PostgresSpec {
        url: _,
        mode,
        schema,
        trusted_roles,
        credentials_secret_ref,
        tls,
        channel_binding,
    } = postgres;
    let invalid = |field: &str, error: &dyn std::error::Error| OpenError {
        reason: reasons::INVALID,
        message: format!("spec.backend.postgres.{field}: {error}"),
    };

    // The driver defaults to the user name in the URL. A user name in the Secret overrides it.
    let read_login = secrets.login_source(LOGIN_FILES, credentials_secret_ref.as_ref(), None)?;
    let credentials: CredentialsSource = Arc::new(move || {
        let login = read_login()?;
        Ok(Credentials {
            username: login.username,
            password: login.password.map(|password| password.expose().to_owned()),
        })
    });

    let tls = if postgres.uses_tls() {
        let read_tls = secrets.tls_source(&tls.clone().unwrap_or_default())?;
        let source: TlsSource = Arc::new(move || Ok((*read_tls()?).clone()));
        Some(source)
    } else {
        None
    };

    Ok(Arc::new(PostgresBackend::new(PostgresConfig {
        endpoint: Endpoint::try_new(postgres.bare_url()).map_err(|error| invalid("url", &error))?,
        mode: match mode {
            pawl_crds::PostgresMode::Advisory => PostgresMode::Advisory,
            pawl_crds::PostgresMode::Row => PostgresMode::Row,
        },
        schema: SchemaName::try_new(schema).map_err(|error| invalid("schema", &error))?,
        trusted_roles: trusted_roles.clone(),
        scope: config.scope.clone(),
        participant,
        identity: identity.to_string(),
        ttl: config.ttl,
        max_ttl: config.max_ttl,
        credentials,
        tls,
        requires_channel_binding: channel_binding.is_some(),
        secrets_fingerprint: Arc::new(secrets.fingerprint_source()),
        clock: clock.clone(),
    })))
}

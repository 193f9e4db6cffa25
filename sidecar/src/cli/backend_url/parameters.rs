//! The query parameters that other clients accept in the URLs of Postgres and Redis.
//!
//! A parameter is mapped to a setting, ignored or refused. It may be ignored only if it neither
//! selects where the locks are nor asks for more security. One that is not listed must be a field
//! of the policy's backend, and is refused otherwise.
//!
//! The sources are the documentation of Prisma, redis-py and go-redis, and
//! <https://www.postgresql.org/docs/current/libpq-connect.html#LIBPQ-PARAMKEYWORDS>.

use std::collections::BTreeMap;

use pawl_crds::BackendKind;

use self::Treatment::{Ignore, Map, MapTo, Refuse};
use super::{BackendUrlError, ReadVariable, SEE_URLS, percent_decode};

/// The maximum length of an unknown name that an error repeats.
const MAX_QUOTED_NAME_BYTES: usize = 64;

/// What a parameter can say about a connection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Setting {
    Host,
    Port,
    Database,
    User,
    Password,
    /// One of libpq's values of `sslmode`.
    SslMode,
    /// Set if a parameter other than the mode implies TLS.
    TlsRequired,
    ChannelBindingRequired,
    /// The path of the trusted certificate authorities.
    Authorities,
    /// The path of the client certificate.
    Certificate,
    /// The path of the client certificate's key.
    Key,
    /// Set if the server is behind a transaction pooler.
    Pooled,
}

#[derive(Clone, Copy)]
enum Treatment {
    /// The parameter's value becomes that of the setting.
    Map(Setting),
    /// The setting gets this value.
    MapTo(Setting, &'static str),
    Ignore,
    /// The text is the remedy.
    Refuse(&'static str),
}

/// Space-separated parameters, and their treatment. An entry `NAME=VALUE` matches only that value,
/// in any case. The first match counts.
type ParameterTable = &'static [(&'static str, Treatment)];

const UNSUPPORTED_CHECK: Treatment =
    Refuse("Pawl cannot enforce it, so remove it if you do not need it");
const ALWAYS_VERIFIED: Treatment =
    Refuse("the certificate is always verified, so specify its CA certificate instead");

const POSTGRES: ParameterTable = &[
    ("host", Map(Setting::Host)),
    ("port", Map(Setting::Port)),
    ("dbname", Map(Setting::Database)),
    ("user", Map(Setting::User)),
    ("password", Map(Setting::Password)),
    ("sslmode", Map(Setting::SslMode)),
    ("sslrootcert", Map(Setting::Authorities)),
    ("sslcert", Map(Setting::Certificate)),
    ("sslkey", Map(Setting::Key)),
    (
        "ssl=true ssl=require requiressl=1 sslaccept=strict",
        MapTo(Setting::TlsRequired, "true"),
    ),
    (
        "channel_binding=require",
        MapTo(Setting::ChannelBindingRequired, "true"),
    ),
    ("pgbouncer=true", MapTo(Setting::Pooled, "true")),
    // These ask for no more than the sidecar does anyway.
    (
        "channel_binding=prefer channel_binding=disable gssencmode=prefer gssencmode=disable \
         requiressl=0 sslsni=1 sslcompression sslnegotiation=postgres pgbouncer=false \
         ssl_min_protocol_version=TLSv1.2 sslcertmode=allow target_session_attrs=any \
         target_session_attrs=read-write target_session_attrs=primary",
        Ignore,
    ),
    // These tune the application's own connections.
    (
        "application_name fallback_application_name client_encoding connect_timeout keepalives \
         keepalives_idle keepalives_interval keepalives_count tcp_user_timeout load_balance_hosts \
         connection_limit pool_timeout socket_timeout statement_cache_size",
        Ignore,
    ),
    // For Prisma, this is the application's schema. Only `--set` changes Pawl's own.
    ("schema", Ignore),
    (
        "target_session_attrs",
        Refuse("locks require the primary, so remove it"),
    ),
    (
        "hostaddr service passfile options",
        Refuse("it may select a different server or user, so remove it and put those in the URL"),
    ),
    (
        "gssencmode require_auth requirepeer sslcertmode sslcrl sslcrldir sslnegotiation \
         ssl_min_protocol_version ssl_max_protocol_version",
        UNSUPPORTED_CHECK,
    ),
    ("sslaccept", ALWAYS_VERIFIED),
];

/// The variables of libpq that protect a connection, each with the parameter that it stands for.
const LIBPQ_VARIABLES: [(&str, &str); 13] = [
    ("PGSSLMODE", "sslmode"),
    ("PGSSLROOTCERT", "sslrootcert"),
    ("PGSSLCERT", "sslcert"),
    ("PGSSLKEY", "sslkey"),
    ("PGSSLCERTMODE", "sslcertmode"),
    ("PGREQUIRESSL", "requiressl"),
    ("PGCHANNELBINDING", "channel_binding"),
    ("PGGSSENCMODE", "gssencmode"),
    ("PGREQUIREAUTH", "require_auth"),
    ("PGREQUIREPEER", "requirepeer"),
    ("PGSSLCRL", "sslcrl"),
    ("PGSSLCRLDIR", "sslcrldir"),
    ("PGSSLMINPROTOCOLVERSION", "ssl_min_protocol_version"),
];

const REDIS: ParameterTable = &[
    ("db", Map(Setting::Database)),
    ("username", Map(Setting::User)),
    ("password", Map(Setting::Password)),
    ("ssl_ca_certs", Map(Setting::Authorities)),
    ("ssl_certfile", Map(Setting::Certificate)),
    ("ssl_keyfile", Map(Setting::Key)),
    (
        "ssl_check_hostname=false",
        MapTo(Setting::SslMode, "verify-ca"),
    ),
    (
        "ssl=true ssl_check_hostname=true ssl_cert_reqs=required ssl_cert_reqs=CERT_REQUIRED",
        MapTo(Setting::TlsRequired, "true"),
    ),
    // These tune the application's own connections.
    (
        "protocol client_name decode_responses encoding health_check_interval max_connections \
         retry_on_timeout socket_connect_timeout socket_keepalive socket_timeout timeout \
         dial_timeout read_timeout write_timeout pool_size max_retries",
        Ignore,
    ),
    ("ssl_cert_reqs skip_verify", ALWAYS_VERIFIED),
    ("ssl_ciphers ssl_min_version", UNSUPPORTED_CHECK),
];

/// The settings of a connection, each with the parameter or variable that it came from.
#[derive(Default)]
pub(super) struct ConnectionSettings(BTreeMap<Setting, (String, String)>);

impl ConnectionSettings {
    pub(super) fn get(&self, setting: Setting) -> Option<&str> {
        self.0.get(&setting).map(|(_, value)| value.as_str())
    }

    /// Formats a setting as `NAME=VALUE`, for a message. It must not be the password.
    pub(super) fn describe(&self, setting: Setting) -> String {
        let (name, value) = self.0.get(&setting).cloned().unwrap_or_default();
        // After a mistyped separator, the value has further parameters, and perhaps the password.
        let value = value.split_inclusive('=').next().unwrap_or_default();
        format!("{name}={}", value.escape_debug())
    }

    /// Sets a setting, unless the value is empty.
    pub(super) fn set(&mut self, setting: Setting, name: &str, value: &str) {
        if !value.is_empty() {
            self.0.insert(setting, (name.to_owned(), value.to_owned()));
        }
    }

    pub(super) fn remove(&mut self, setting: Setting) {
        self.0.remove(&setting);
    }

    /// Returns whether any setting implies TLS, unless the mode disables it.
    pub(super) fn wants_tls(&self) -> bool {
        [
            Setting::SslMode,
            Setting::TlsRequired,
            Setting::ChannelBindingRequired,
            Setting::Authorities,
            Setting::Certificate,
            Setting::Key,
        ]
        .iter()
        .any(|setting| self.0.contains_key(setting))
    }
}

/// Parses the query of a URL. Returns its settings, and the fields of the backend that it sets.
pub(super) fn parse(
    kind: BackendKind,
    query: &str,
) -> Result<(ConnectionSettings, Vec<(String, String)>), BackendUrlError> {
    let mut settings = ConnectionSettings::default();
    let mut fields = Vec::new();

    for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
        let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
        // The clients of Redis decode a query like a form, and libpq does not.
        let value = match kind {
            BackendKind::Redis => percent_decode(&value.replace('+', " ")),
            _ => percent_decode(value),
        };

        match find_treatment(kind, name, &value) {
            // A script has expanded a variable that is not set.
            Some(Map(Setting::SslMode)) if value.is_empty() => {
                let remedy = "use sslmode=require or sslmode=disable";
                return Err(BackendUrlError::new("the URL's sslmode is empty", remedy));
            }
            // redis-py takes the first value, and go-redis the last.
            Some(Map(setting)) if kind == BackendKind::Redis && settings.get(setting).is_some() => {
                let problem = format!("the URL has a duplicate {name} parameter");
                return Err(BackendUrlError::new(problem, "remove one of them"));
            }
            Some(Map(setting)) => settings.set(setting, name, &value),
            Some(MapTo(setting, value)) => settings.set(setting, name, value),
            Some(Ignore) => {}
            Some(Refuse(remedy)) => {
                let problem = format!("the URL parameter {name} is not supported");
                return Err(BackendUrlError::new(problem, remedy));
            }
            None if pawl_crds::is_field(&format!("spec.backend.{kind}.{name}")) => {
                fields.push((name.to_owned(), value));
            }
            None => return Err(unknown_parameter(name, &settings)),
        }
    }

    Ok((settings, fields))
}

/// Adds the settings that libpq's variables give, unless the URL has given them. Fails if a variable
/// asks for a check that Pawl cannot make.
pub(super) fn add_libpq_defaults(
    settings: &mut ConnectionSettings,
    variable: ReadVariable<'_>,
) -> Result<(), BackendUrlError> {
    for (name, parameter) in LIBPQ_VARIABLES {
        let Some(value) = variable(name) else {
            continue;
        };

        let (setting, value) = match find_treatment(BackendKind::Postgres, parameter, &value) {
            Some(Map(setting)) => (setting, value.as_str()),
            Some(MapTo(setting, value)) => (setting, value),
            Some(Ignore) => continue,
            Some(Refuse(_)) | None => {
                let remedy = "Pawl cannot enforce it, so set it only for the command, with `env`";
                return Err(BackendUrlError::new(
                    format!("{name} is not supported"),
                    remedy,
                ));
            }
        };
        if settings.get(setting).is_none() {
            settings.set(setting, name, value);
        }
    }
    Ok(())
}

fn find_treatment(kind: BackendKind, name: &str, value: &str) -> Option<Treatment> {
    let table = match kind {
        BackendKind::Postgres => POSTGRES,
        BackendKind::Redis => REDIS,
        _ => return None,
    };
    let matches = |entry: &str| match entry.split_once('=') {
        Some(expected) => expected.0 == name && expected.1.eq_ignore_ascii_case(value),
        None => entry == name,
    };

    let row = table
        .iter()
        .find(|(entries, _)| entries.split(' ').any(matches));
    row.map(|(_, treatment)| *treatment)
}

fn unknown_parameter(name: &str, earlier: &ConnectionSettings) -> BackendUrlError {
    // The name may be the rest of a password that has an unescaped `&`.
    let is_plain = earlier.get(Setting::Password).is_none()
        && name.len() <= MAX_QUOTED_NAME_BYTES
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphabetic() || b"_.".contains(&byte));
    let problem = if is_plain {
        format!("the URL parameter {name} or its value is not recognized")
    } else {
        "the URL has a malformed parameter".to_owned()
    };

    BackendUrlError::new(problem, format!("remove it; {SEE_URLS}"))
}

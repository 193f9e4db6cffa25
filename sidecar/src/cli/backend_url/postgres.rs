//! Gives the parameters of a Postgres URL, and libpq's variables, the meaning that they have for
//! `psql`. No variable selects the server or the database, because the lock would then depend on
//! the environment of each caller.

use pawl_kit::secrets::Secret;
use serde_json::Value;

use super::{
    BackendUrl, BackendUrlError, ReadVariable,
    parameters::{ConnectionSettings, Setting, add_libpq_defaults},
    percent_decode, split_path,
};
use crate::policy::OptionalLogin;

const TLS_DISABLED: &str = "?sslmode=disable";

/// A host name or the directory of a Unix socket, and its port if the URL has one.
struct Server {
    host: String,
    port: Option<String>,
}

/// Rewrites the URL in `url.spec` to the form that a policy accepts, and completes the login.
pub(super) fn apply_settings(
    url: &mut BackendUrl,
    mut settings: ConnectionSettings,
    variable: ReadVariable<'_>,
) -> Result<(), BackendUrlError> {
    let variable = |name: &str| variable(name).filter(|value| !value.is_empty());

    let original = url.spec["url"].as_str().unwrap_or_default();
    let (authority, path) = split_path(original.trim_start_matches("postgres://"));
    let servers = resolve_servers(authority, &settings)?;
    let database = match settings.get(Setting::Database) {
        Some(database) => database.to_owned(),
        None => percent_decode(path.strip_prefix('/').unwrap_or(path)),
    };
    if database.is_empty() {
        let problem = "the URL has no database name";
        return Err(BackendUrlError::new(
            problem,
            "use postgres://HOST/DATABASE",
        ));
    }

    let url_wants_tls = settings.wants_tls();
    add_libpq_defaults(&mut settings, &variable)?;
    add_default_login(&mut url.login, &servers, &variable);
    if settings.get(Setting::ChannelBindingRequired).is_some() {
        url.spec["channelBinding"] = "Require".into();
    }
    if settings.get(Setting::Pooled).is_some() {
        url.spec["mode"] = "Row".into();
    }

    // The values of libpq's parameters are lower case, so accept `?mode=row` for `Row` too.
    for (_, mode) in url.fields.iter_mut().filter(|(name, _)| name == "mode") {
        if let Some(initial) = mode.get_mut(..1) {
            initial.make_ascii_uppercase();
        }
    }

    let rewritten = match &servers[..] {
        // libpq ignores the TLS settings for a Unix socket.
        [Server { host, port }] if host.starts_with('/') => {
            let port = port.as_ref().map(|port| format!("&port={port}"));
            format!(
                "postgres:///{database}?host={host}{}",
                port.unwrap_or_default()
            )
        }
        _ => {
            let query = apply_tls(url, settings, url_wants_tls)?;
            let servers: Vec<String> = servers.iter().map(Server::authority).collect();
            format!("postgres://{}/{database}{query}", servers.join(","))
        }
    };
    url.spec["url"] = rewritten.into();
    Ok(())
}

/// Returns the servers. The parameters `host` and `port` override those before the path.
fn resolve_servers(
    authority: &str,
    settings: &ConnectionSettings,
) -> Result<Vec<Server>, BackendUrlError> {
    let (mut hosts, mut ports): (Vec<String>, Vec<&str>) = authority
        .split(',')
        .map(|server| match server.rsplit_once(':') {
            Some((host, port)) if !server.ends_with(']') => (host, port),
            _ => (server, ""),
        })
        .map(|(host, port)| (percent_decode(host.trim_matches(['[', ']'])), port))
        .unzip();
    if let Some(list) = settings.get(Setting::Host) {
        hosts = list.split(',').map(str::to_owned).collect();
    }
    if let Some(list) = settings.get(Setting::Port) {
        ports = list.split(',').collect();
    }

    if hosts.iter().any(String::is_empty) {
        let remedy = "use postgres://HOST/DATABASE, or add ?host=/DIRECTORY for a Unix socket";
        return Err(BackendUrlError::new("the URL has no host", remedy));
    }
    if let [only] = ports[..] {
        ports = vec![only; hosts.len()];
    } else if ports.len() != hosts.len() {
        let problem = "the URL has different numbers of hosts and ports";
        return Err(BackendUrlError::new(
            problem,
            "specify a single port, or one per host",
        ));
    }

    let servers = hosts.into_iter().zip(ports).map(|(host, port)| Server {
        host,
        port: (!port.is_empty()).then(|| port.to_owned()),
    });
    Ok(servers.collect())
}

impl Server {
    fn authority(&self) -> String {
        let port = self.port.as_ref().map(|port| format!(":{port}"));
        let port = port.unwrap_or_default();
        if self.host.contains(':') {
            format!("[{}]{port}", self.host)
        } else {
            format!("{}{port}", self.host)
        }
    }
}

/// Completes the login from `PGUSER` and `PGPASSWORD`, unless they are meant for another server
/// (invariant: Confined secrets).
fn add_default_login(login: &mut OptionalLogin, servers: &[Server], variable: ReadVariable<'_>) {
    let is_same_server = match variable("PGHOST") {
        Some(hosts) => servers.iter().all(|server| {
            let mut hosts = hosts.split(',');
            hosts.any(|host| host.eq_ignore_ascii_case(&server.host))
        }),
        None => variable("PGHOSTADDR").or(variable("PGSERVICE")).is_none(),
    };

    if is_same_server {
        login.username = login.username.take().or(variable("PGUSER"));
        login.password = login
            .password
            .take()
            .or(variable("PGPASSWORD").map(Secret::new));
    }
}

/// Adds the TLS files to `url`, and returns the query with the `sslmode`. `url_wants_tls` says
/// whether the URL itself, without the variables, has a setting for TLS.
fn apply_tls(
    url: &mut BackendUrl,
    mut settings: ConnectionSettings,
    url_wants_tls: bool,
) -> Result<String, BackendUrlError> {
    let trusts_system = settings.get(Setting::Authorities) == Some("system");
    let is_required = trusts_system
        || [Setting::TlsRequired, Setting::ChannelBindingRequired]
            .iter()
            .any(|setting| settings.get(*setting).is_some());
    let described_mode = settings.describe(Setting::SslMode);
    let mode = match settings.get(Setting::SslMode) {
        // The policy's default applies.
        None if !settings.wants_tls() => return Ok(String::new()),
        None => "require",
        Some("disable") if is_required => {
            let problem = format!(
                "{described_mode} conflicts with a parameter or environment variable that \
                 requires TLS"
            );
            return Err(BackendUrlError::new(
                problem,
                "set sslmode=require in the URL",
            ));
        }
        Some("disable") => {
            url.is_tls_disabled_by_variable = !url_wants_tls;
            return Ok(TLS_DISABLED.to_owned());
        }
        Some(mode @ ("require" | "verify-ca" | "verify-full")) => mode,
        Some(_) => {
            return Err(BackendUrlError::new(
                format!(
                    "{described_mode} is not supported, because Pawl never falls back to plain text"
                ),
                "set ?sslmode=require or ?sslmode=disable in the URL",
            ));
        }
    };
    let query = format!("?sslmode={mode}");

    // The system's authorities are the default, and the name is always verified with them.
    if trusts_system {
        settings.remove(Setting::Authorities);
    }
    url.add_tls_files(&settings)?;
    Ok(query)
}

/// Removes the URL's `sslmode=disable` if `spec` has the field `tls`.
pub(in crate::cli) fn prefer_tls_field(spec: &mut Value) {
    if spec.get("tls").is_some()
        && let Some(url) = spec["url"].as_str()
    {
        spec["url"] = url.trim_end_matches(TLS_DISABLED).into();
    }
}

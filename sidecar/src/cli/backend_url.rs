//! Translates the URL of `--backend` into the `spec.backend` of a policy, and separates the login
//! from it. Whether the result is valid is left to [`pawl_crds::validate`].

use std::path::PathBuf;

use pawl_crds::BackendKind;
use pawl_kit::secrets::{Secret, SecretFile};
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use self::parameters::{ConnectionSettings, Setting};
use crate::policy::OptionalLogin;

mod parameters;
mod postgres;

pub(super) use postgres::prefer_tls_field;

/// The remedy for a URL, if there is no more specific one.
pub(super) const SEE_URLS: &str = "see docs/backend-urls.md for the URL formats";

/// The accepted forms of the URL, for error messages.
const FORMATS: &str = "memory, kubernetes, redis://HOST[:PORT][/DB], rediss://…, \
    redlock:HOST,HOST,HOST, sentinel:PRIMARY@HOST[,…], cluster:HOST[,…], \
    postgres://USER@HOST/DATABASE, etcd://HOST[,…], etcds://…, zookeeper://HOST[,…][/CHROOT], \
    s3://BUCKET[/PREFIX], gs://… or az://…";

const REDIS_PORT: u16 = 6379;
const SENTINEL_PORT: u16 = 26379;
const ETCD_PORT: u16 = 2379;
const ZOOKEEPER_PORT: u16 = 2181;

/// Returns the value of an environment variable.
pub(super) type ReadVariable<'a> = &'a dyn Fn(&str) -> Option<String>;

/// A parsed `--backend` URL.
#[derive(Debug)]
pub(super) struct BackendUrl {
    pub(super) kind: BackendKind,
    /// The value of the field of `spec.backend` that `kind` names, without the login.
    pub(super) spec: Value,
    /// Further fields of `spec` and their values, from the query parameters.
    pub(super) fields: Vec<(String, String)>,
    pub(super) login: OptionalLogin,
    /// Whether the URL itself contains the password, as opposed to the environment.
    pub(super) has_password: bool,
    /// The files that stand in for the Secrets of the field `tls`.
    pub(super) tls_files: Vec<(SecretFile, PathBuf)>,
    /// Whether the `sslmode=disable` in `spec` comes from `PGSSLMODE`, and so is only a default.
    pub(super) is_tls_disabled_by_variable: bool,
}

/// Why a URL is refused. The texts never repeat the URL, because it may contain a password.
#[derive(Debug)]
pub(super) struct BackendUrlError {
    pub(super) problem: String,
    pub(super) remedy: String,
}

impl BackendUrlError {
    fn new(problem: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self {
            problem: problem.into(),
            remedy: remedy.into(),
        }
    }

    fn unknown_format() -> Self {
        Self::new("unrecognized backend URL", format!("expected {FORMATS}"))
    }

    fn malformed_login() -> Self {
        Self::new(
            "the URL's username or password is malformed",
            "use UTF-8, and percent-encode /, ? and @",
        )
    }
}

impl BackendUrl {
    pub(super) fn parse(url: &str, variable: ReadVariable<'_>) -> Result<Self, BackendUrlError> {
        let (scheme, rest) = url.split_once(':').unwrap_or((url, ""));
        let (rest, has_slashes) = match rest.strip_prefix("//") {
            Some(rest) => (rest, true),
            None => (rest, false),
        };

        // Look for the query only after the login, so that no part of a password is taken for it.
        let host_start = rest.rfind('@').unwrap_or(0);
        let (rest, query) = match rest[host_start..].split_once('?') {
            Some((host, query)) => (&rest[..host_start + host.len()], query),
            None => (rest, ""),
        };

        let scheme = canonical_scheme(scheme);
        let mut login = OptionalLogin::default();
        let (kind, spec) = match (scheme, has_slashes) {
            _ if url == "memory" => (BackendKind::Memory, json!({})),
            _ if url == "kubernetes" => (BackendKind::Kubernetes, json!({})),
            ("redis" | "rediss", true) => (BackendKind::Redis, redis(scheme, rest, &mut login)?),
            ("unix", true) => {
                let url = format!("unix://{}", take_login(rest, &mut login)?);
                (BackendKind::Redis, json!({"url": url}))
            }
            ("redlock", false) => (BackendKind::Redlock, redlock(rest, &mut login)?),
            ("sentinel", false) => (BackendKind::Redis, sentinel(rest, &mut login)?),
            ("cluster", false) => {
                let nodes = server_list(take_login(rest, &mut login)?, REDIS_PORT);
                (BackendKind::Redis, json!({"cluster": {"nodes": nodes}}))
            }
            ("postgres", true) => {
                let url = format!("postgres://{}", take_login(rest, &mut login)?);
                (BackendKind::Postgres, json!({"url": url}))
            }
            ("etcd", true) => (BackendKind::Etcd, etcd("http", rest, &mut login)?),
            ("etcds", true) => (BackendKind::Etcd, etcd("https", rest, &mut login)?),
            ("zookeeper", true) => (BackendKind::Zookeeper, zookeeper(rest, &mut login)?),
            ("s3" | "gs" | "az", true) => {
                let url = format!("{scheme}://{}", take_login(rest, &mut login)?);
                (BackendKind::Bucket, json!({"url": url}))
            }
            _ => return Err(BackendUrlError::unknown_format()),
        };

        let (settings, fields) = parameters::parse(kind, query)?;
        let user = settings.get(Setting::User).map(str::to_owned);
        let password = settings.get(Setting::Password).map(str::to_owned);
        // Clients differ in whether the login of `redis://ann@host` is a user or a password.
        if kind == BackendKind::Redis && password.is_some() && login.password.is_some() {
            let remedy = "remove one of them, and use `user:@` for a user without a password";
            return Err(BackendUrlError::new("the URL has two passwords", remedy));
        }
        login.username = user.or(login.username);
        login.password = password.map(Secret::new).or(login.password);

        let mut parsed = Self {
            kind,
            spec,
            fields,
            has_password: login.password.is_some(),
            login,
            tls_files: Vec::new(),
            is_tls_disabled_by_variable: false,
        };
        match kind {
            BackendKind::Postgres => postgres::apply_settings(&mut parsed, settings, variable)?,
            BackendKind::Redis => parsed.apply_redis_settings(&settings)?,
            _ => {}
        }
        Ok(parsed)
    }

    fn apply_redis_settings(
        &mut self,
        settings: &ConnectionSettings,
    ) -> Result<(), BackendUrlError> {
        let url = self.spec["url"].as_str().unwrap_or_default();
        let url = match settings.get(Setting::Database) {
            Some(database) => with_redis_database(url, database)?,
            None => url.to_owned(),
        };

        let wants_tls = settings.wants_tls();
        if wants_tls {
            self.spec["tls"] = json!({});
            self.add_tls_files(settings)?;
        }
        if settings.get(Setting::SslMode) == Some("verify-ca") {
            self.spec["tlsVerify"] = "CA".into();
        }

        match url.strip_prefix("redis://") {
            Some(rest) if wants_tls => self.spec["url"] = format!("rediss://{rest}").into(),
            _ if url.is_empty() => {}
            _ => self.spec["url"] = url.into(),
        }
        Ok(())
    }

    /// Lets the field `tls` refer to Secrets, and records the files that stand in for them.
    fn add_tls_files(&mut self, settings: &ConnectionSettings) -> Result<(), BackendUrlError> {
        for (setting, file, field) in [
            (Setting::Authorities, SecretFile::Authorities, "caSecretRef"),
            (
                Setting::Certificate,
                SecretFile::Certificate,
                "clientCertSecretRef",
            ),
            (Setting::Key, SecretFile::Key, "clientCertSecretRef"),
        ] {
            let Some(path) = settings.get(setting).map(PathBuf::from) else {
                continue;
            };
            if !path.is_file() {
                let problem = format!("{} is not a file", settings.describe(setting));
                return Err(BackendUrlError::new(problem, "check the path"));
            }

            self.spec["tls"][field] = json!({"name": "url"});
            self.tls_files.push((file, path));
        }

        if settings.get(Setting::Certificate).is_some() != settings.get(Setting::Key).is_some() {
            let given = match settings.get(Setting::Key) {
                Some(_) => settings.describe(Setting::Key),
                None => settings.describe(Setting::Certificate),
            };
            let problem = format!(
                "a client certificate and its key are both required, but only {given} is set"
            );
            return Err(BackendUrlError::new(
                problem,
                "specify both files, or use sslrootcert for the server's CA certificate",
            ));
        }
        Ok(())
    }
}

/// Translates the schemes that other programs use for the same servers.
fn canonical_scheme(scheme: &str) -> &str {
    match scheme.split_once('+').unwrap_or((scheme, "")) {
        // SQLAlchemy names its driver after the plus sign.
        ("postgres" | "postgresql", _) => "postgres",
        ("valkey", "") => "redis",
        ("valkeys", "") => "rediss",
        ("redis" | "valkey", "unix") => "unix",
        _ => scheme,
    }
}

fn redis(scheme: &str, rest: &str, login: &mut OptionalLogin) -> Result<Value, BackendUrlError> {
    // For `redis-cli`, a login without a colon is a password.
    let rest = match rest.rsplit_once('@') {
        Some((user_info, _)) if !user_info.contains(':') => &format!(":{rest}"),
        _ => rest,
    };

    let (server, database) = split_path(take_login(rest, login)?);
    let server = with_default_port(server, REDIS_PORT);
    Ok(json!({"url": format!("{scheme}://{server}{database}")}))
}

/// Adds the value of the parameter `db` to the URL of a standalone server.
fn with_redis_database(url: &str, database: &str) -> Result<String, BackendUrlError> {
    let Some((scheme, rest)) = url.split_once("://") else {
        let problem = "the URL parameter db requires a standalone server";
        return Err(BackendUrlError::new(
            problem,
            "remove it, or use sentinel.database",
        ));
    };

    match (scheme, split_path(rest)) {
        ("unix", _) => Ok(format!("{url}?db={database}")),
        (_, (server, path)) if ["", database].contains(&path.trim_start_matches('/')) => {
            Ok(format!("{scheme}://{server}/{database}"))
        }
        // Clients differ in which of the two they use.
        _ => Err(BackendUrlError::new(
            "the URL's path and its db parameter specify different databases",
            "remove one of them",
        )),
    }
}

/// Parses a list whose entries are `HOST[:PORT]`, or complete Redis URLs.
fn redlock(nodes: &str, login: &mut OptionalLogin) -> Result<Value, BackendUrlError> {
    let nodes = nodes.split(',').map(|node| match node.split_once("://") {
        Some((scheme @ ("redis" | "rediss"), rest)) => redis(scheme, rest, login),
        _ => redis("redis", node, login),
    });
    Ok(json!({"nodes": nodes.collect::<Result<Value, _>>()?}))
}

/// Parses `[USER:PASSWORD@]PRIMARY@HOST[,…]`. The login is the one for the primary.
fn sentinel(rest: &str, login: &mut OptionalLogin) -> Result<Value, BackendUrlError> {
    let (primary, nodes) = rest
        .rsplit_once('@')
        .ok_or_else(BackendUrlError::unknown_format)?;
    Ok(json!({"sentinel": {
        "masterName": take_login(primary, login)?,
        "nodes": server_list(nodes, SENTINEL_PORT),
    }}))
}

fn etcd(scheme: &str, rest: &str, login: &mut OptionalLogin) -> Result<Value, BackendUrlError> {
    let servers = server_list(take_login(rest, login)?.trim_end_matches('/'), ETCD_PORT);
    let endpoints = servers.iter().map(|server| format!("{scheme}://{server}"));
    Ok(json!({"endpoints": endpoints.collect::<Value>()}))
}

fn zookeeper(rest: &str, login: &mut OptionalLogin) -> Result<Value, BackendUrlError> {
    let (servers, chroot) = split_path(take_login(rest, login)?.trim_end_matches('/'));

    let mut spec = json!({"servers": server_list(servers, ZOOKEEPER_PORT)});
    if !chroot.is_empty() {
        spec["chroot"] = chroot.into();
    }
    Ok(spec)
}

/// Moves a leading `USER[:PASSWORD]@` from `address` to `login`, and returns the rest.
fn take_login<'a>(address: &'a str, login: &mut OptionalLogin) -> Result<&'a str, BackendUrlError> {
    let Some((user_info, rest)) = address.rsplit_once('@') else {
        return Ok(address);
    };
    // After one of these characters, the `@` could just as well belong to a path or a query.
    if user_info.contains(['/', '?']) {
        return Err(BackendUrlError::malformed_login());
    }

    let decode = |text: &str| match percent_decode_str(text).decode_utf8() {
        Ok(text) => Ok((!text.is_empty()).then(|| text.into_owned())),
        Err(_) => Err(BackendUrlError::malformed_login()),
    };
    let (username, password) = user_info.split_once(':').unwrap_or((user_info, ""));
    let found = OptionalLogin {
        username: decode(username)?,
        password: decode(password)?.map(Secret::new),
    };

    if *login != OptionalLogin::default() && *login != found {
        let problem = "the nodes have different credentials";
        return Err(BackendUrlError::new(
            problem,
            "use the same username and password for all nodes",
        ));
    }
    *login = found;
    Ok(rest)
}

fn percent_decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

/// Splits an address before its first slash.
fn split_path(address: &str) -> (&str, &str) {
    address.split_at(address.find('/').unwrap_or(address.len()))
}

/// Splits `HOST[:PORT],…`, and adds the default port where it is missing.
fn server_list(list: &str, default_port: u16) -> Vec<String> {
    list.split(',')
        .map(|server| with_default_port(server, default_port))
        .collect()
}

fn with_default_port(server: &str, default_port: u16) -> String {
    // A trailing `]` means an IPv6 address without a port.
    if server.contains(':') && !server.ends_with(']') {
        server.to_owned()
    } else {
        format!("{server}:{default_port}")
    }
}

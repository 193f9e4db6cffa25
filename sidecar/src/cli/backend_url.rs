//! Translates the URL of `--backend` into the `spec.backend` of a policy, and separates the login
//! from it. Whether the result is valid is left to [`pawl_crds::validate`].

use pawl_crds::BackendKind;
use pawl_kit::secrets::Secret;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use crate::policy::OptionalLogin;

/// The accepted forms of the URL, for error messages.
pub(super) const FORMATS: &str = "memory, kubernetes, redis://HOST[:PORT][/DB], rediss://…, \
    redlock:HOST,HOST,HOST, sentinel:PRIMARY@HOST[,…], cluster:HOST[,…], \
    postgres://USER@HOST/DATABASE, etcd://HOST[,…], etcds://…, zookeeper://HOST[,…][/CHROOT], \
    s3://BUCKET[/PREFIX], gs://… or az://…";

/// The query parameters that belong to the URL of a Postgres server, instead of setting a field.
const LIBPQ_PARAMETERS: [&str; 3] = ["host", "port", "sslmode"];

const REDIS_PORT: u16 = 6379;
const SENTINEL_PORT: u16 = 26379;
const ETCD_PORT: u16 = 2379;
const ZOOKEEPER_PORT: u16 = 2181;

/// A parsed `--backend` URL.
#[derive(Debug)]
pub(super) struct BackendUrl {
    pub(super) kind: BackendKind,
    /// The value of the field of `spec.backend` that `kind` names, without the login.
    pub(super) spec: Value,
    /// Further fields of `spec` and their values, from the query parameters.
    pub(super) fields: Vec<(String, String)>,
    pub(super) login: OptionalLogin,
}

/// Why a URL cannot be parsed. No message repeats the URL, because it may contain a password.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum BackendUrlError {
    #[error("this is not the URL of a backend")]
    UnknownFormat,
    #[error("the user name and the password must be UTF-8, with / and ? percent-encoded")]
    MalformedLogin,
    #[error("the nodes have different logins, but must share one")]
    DifferentLogins,
}

impl BackendUrl {
    pub(super) fn parse(url: &str) -> Result<Self, BackendUrlError> {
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
        let parameters = query.split('&').filter(|parameter| !parameter.is_empty());
        let mut parameters: Vec<_> = parameters.map(split_parameter).collect();

        let mut login = OptionalLogin::default();
        let (kind, spec) = match (scheme, has_slashes) {
            _ if url == "memory" => (BackendKind::Memory, json!({})),
            _ if url == "kubernetes" => (BackendKind::Kubernetes, json!({})),
            ("redis" | "rediss", true) => (BackendKind::Redis, redis(scheme, rest, &mut login)?),
            ("redlock", false) => (BackendKind::Redlock, redlock(rest, &mut login)?),
            ("sentinel", false) => (BackendKind::Redis, sentinel(rest, &mut login)?),
            ("cluster", false) => {
                let nodes = server_list(take_login(rest, &mut login)?, REDIS_PORT);
                (BackendKind::Redis, json!({"cluster": {"nodes": nodes}}))
            }
            ("postgres" | "postgresql", true) => {
                let address = take_login(rest, &mut login)?;
                (BackendKind::Postgres, postgres(address, &mut parameters))
            }
            ("etcd", true) => (BackendKind::Etcd, etcd("http", rest, &mut login)?),
            ("etcds", true) => (BackendKind::Etcd, etcd("https", rest, &mut login)?),
            ("zookeeper", true) => (BackendKind::Zookeeper, zookeeper(rest, &mut login)?),
            ("s3" | "gs" | "az", true) => {
                let url = format!("{scheme}://{}", take_login(rest, &mut login)?);
                (BackendKind::Bucket, json!({"url": url}))
            }
            _ => return Err(BackendUrlError::UnknownFormat),
        };

        Ok(Self {
            kind,
            spec,
            fields: parameters,
            login,
        })
    }
}

fn redis(scheme: &str, rest: &str, login: &mut OptionalLogin) -> Result<Value, BackendUrlError> {
    let (server, database) = split_path(take_login(rest, login)?);
    let server = with_default_port(server, REDIS_PORT);
    Ok(json!({"url": format!("{scheme}://{server}{database}")}))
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
        .ok_or(BackendUrlError::UnknownFormat)?;
    Ok(json!({"sentinel": {
        "masterName": take_login(primary, login)?,
        "nodes": server_list(nodes, SENTINEL_PORT),
    }}))
}

/// Builds the spec for Postgres, and moves libpq's own `parameters` back into the URL.
fn postgres(address: &str, parameters: &mut Vec<(String, String)>) -> Value {
    let libpq = parameters.extract_if(.., |(name, _)| LIBPQ_PARAMETERS.contains(&&**name));
    let libpq: Vec<_> = libpq
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    let separator = if libpq.is_empty() { "" } else { "?" };

    // The values of libpq's parameters are lower case, so accept `?mode=row` for `Row` too.
    for (_, mode) in parameters.iter_mut().filter(|(name, _)| name == "mode") {
        if let Some(initial) = mode.get_mut(..1) {
            initial.make_ascii_uppercase();
        }
    }

    json!({"url": format!("postgres://{address}{separator}{}", libpq.join("&"))})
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
        return Err(BackendUrlError::MalformedLogin);
    }

    let decode = |text: &str| match percent_decode_str(text).decode_utf8() {
        Ok(text) => Ok((!text.is_empty()).then(|| text.into_owned())),
        Err(_) => Err(BackendUrlError::MalformedLogin),
    };
    let (username, password) = user_info.split_once(':').unwrap_or((user_info, ""));
    let found = OptionalLogin {
        username: decode(username)?,
        password: decode(password)?.map(Secret::new),
    };

    if *login != OptionalLogin::default() && *login != found {
        return Err(BackendUrlError::DifferentLogins);
    }
    *login = found;
    Ok(rest)
}

fn split_parameter(parameter: &str) -> (String, String) {
    let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
    let value = percent_decode_str(value).decode_utf8_lossy();
    (name.to_owned(), value.into_owned())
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

//! Translates `--backend` or `REDIS_URL` into the `spec.backend` of a policy. Validation is left to
//! the sidecar.

use std::collections::BTreeMap;
use std::fmt;

use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use crate::error::CommandError;

/// The accepted formats of `--backend`, for the error message.
const BACKEND_FORMATS: &str = "memory, redis://HOST:PORT[/DB], redlock:HOST:PORT,HOST:PORT,HOST:PORT, sentinel:PRIMARY@HOST:PORT[,…], cluster:HOST:PORT[,…], etcd://HOST:PORT[,…], postgres://USER@HOST/DATABASE[?mode=Row] or zookeeper://HOST:PORT[,…]";

/// The backend section of a policy, and its credentials. The `Debug` output omits the credentials.
#[derive(Default)]
pub struct BackendConfig {
    /// The option that this backend was parsed from, for error messages.
    pub option: &'static str,
    /// The field name under `spec.backend`: `memory`, `redis`, `redlock`, `postgres`, `etcd` or
    /// `zookeeper`.
    pub kind: &'static str,
    /// The value of the field that `kind` names.
    pub spec: Value,
    /// The contents of the Secret's `username` and `password` files, if the URL contains
    /// credentials.
    pub secrets: BTreeMap<&'static str, Vec<u8>>,
}

impl fmt::Debug for BackendConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind, self.spec)
    }
}

impl BackendConfig {
    /// Parses the value of `--backend`. The error does not repeat the value, which may contain a
    /// password.
    pub fn parse(text: &str) -> Result<Self, CommandError> {
        let unknown = || CommandError::Usage(format!("--backend: write {BACKEND_FORMATS}"));
        let (scheme, rest) = text.split_once(':').unwrap_or((text, ""));

        let mut backend = Self::default();
        let (kind, spec) = match (scheme, rest.strip_prefix("//")) {
            _ if text == "memory" => ("memory", json!({})),
            ("redis" | "rediss", Some(_)) => ("redis", backend.parse_redis(text)),
            ("redlock", None) => ("redlock", backend.parse_redlock(rest)),
            ("cluster", None) => (
                "redis",
                json!({"cluster": {"nodes": parse_servers(rest, 6379)}}),
            ),
            ("sentinel", None) => {
                let (name, nodes) = rest.split_once('@').ok_or_else(unknown)?;
                let sentinel = json!({"masterName": name, "nodes": parse_servers(nodes, 26379)});
                ("redis", json!({ "sentinel": sentinel }))
            }
            ("postgres" | "postgresql", Some(rest)) => ("postgres", backend.parse_postgres(rest)),
            ("etcd", Some(rest)) => ("etcd", backend.parse_etcd(rest)),
            ("zookeeper", Some(rest)) => ("zookeeper", backend.parse_zookeeper(rest)),
            _ => return Err(unknown()),
        };

        Ok(backend.with_parsed_spec("--backend", kind, spec))
    }

    /// Parses the value of `REDIS_URL`: either one Redis server, or a comma-separated list of
    /// Redlock nodes.
    pub fn from_redis_url(text: &str) -> Self {
        let mut backend = Self::default();
        let (kind, spec) = if text.contains(',') {
            ("redlock", backend.parse_redlock(text))
        } else {
            ("redis", backend.parse_redis(text))
        };
        backend.with_parsed_spec("REDIS_URL", kind, spec)
    }

    /// Fills in the remaining fields, and adds a Secret reference if parsing found credentials.
    fn with_parsed_spec(mut self, option: &'static str, kind: &'static str, spec: Value) -> Self {
        self.option = option;
        self.kind = kind;
        self.spec = spec;

        if !self.secrets.is_empty() {
            self.spec["credentialsSecretRef"] = json!({ "name": "login" });
        }
        self
    }

    fn parse_redis(&mut self, url: &str) -> Value {
        let (scheme, rest) = url.split_once("://").unwrap_or(("redis", url));
        let rest = self.extract_credentials(rest);
        let (server, database) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        json!({ "url": format!("{scheme}://{}{database}", with_default_port(server, 6379)) })
    }

    fn parse_redlock(&mut self, nodes: &str) -> Value {
        let nodes: Value = nodes
            .split(',')
            .map(|node| self.parse_redis(node))
            .collect();
        json!({ "nodes": nodes })
    }

    fn parse_postgres(&mut self, rest: &str) -> Value {
        let rest = self.extract_credentials(rest);
        let (rest, mode) = match rest.split_once("?mode=") {
            Some((rest, "row")) => (rest, "Row"),
            Some((rest, "advisory")) => (rest, "Advisory"),
            other => other.unwrap_or((rest, "Advisory")),
        };
        json!({ "url": format!("postgres://{rest}"), "mode": mode })
    }

    fn parse_etcd(&mut self, rest: &str) -> Value {
        let servers = parse_servers(self.extract_credentials(rest).trim_end_matches('/'), 2379);
        let endpoints: Value = servers.iter().map(|s| format!("http://{s}")).collect();
        json!({ "endpoints": endpoints })
    }

    fn parse_zookeeper(&mut self, rest: &str) -> Value {
        let rest = self.extract_credentials(rest).trim_end_matches('/');
        match rest.find('/').map(|at| rest.split_at(at)) {
            Some((list, chroot)) => {
                json!({ "servers": parse_servers(list, 2181), "chroot": chroot })
            }
            None => json!({ "servers": parse_servers(rest, 2181) }),
        }
    }

    /// Strips `USER:PASSWORD@` from the start of an address and stores it in `secrets`. A user name
    /// without a password stays in the address.
    fn extract_credentials<'a>(&mut self, address: &'a str) -> &'a str {
        let (login, rest) = address.rsplit_once('@').unwrap_or_default();
        let Some((user, password)) = login.split_once(':') else {
            return address;
        };

        let decode = |text| percent_decode_str(text).collect();
        self.secrets.insert("password", decode(password));
        if !user.is_empty() {
            self.secrets.insert("username", decode(user));
        }
        rest
    }
}

/// Splits a `HOST[:PORT],…` list, and adds the default port where it is missing.
fn parse_servers(list: &str, default_port: u16) -> Vec<String> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_url_format_maps_to_a_backend_spec() {
        let policy = |backend: BackendConfig| json!({ (backend.kind): backend.spec });
        let redlock = json!({"redlock": {"nodes": [{"url": "redis://a:1"}, {"url": "rediss://b:2"}, {"url": "redis://c:6379"}]}});
        let expected = json!({
            "memory": {"memory": {}},
            "rediss://[::1]:7000/3": {"redis": {"url": "rediss://[::1]:7000/3"}},
            "redlock:a:1,rediss://b:2,c": redlock,
            "sentinel:main@a,b:5000": {"redis": {"sentinel": {"masterName": "main", "nodes": ["a:26379", "b:5000"]}}},
            "cluster:[::1],b:7000": {"redis": {"cluster": {"nodes": ["[::1]:6379", "b:7000"]}}},
            "postgres://ann@db/app?mode=row": {"postgres": {"url": "postgres://ann@db/app", "mode": "Row"}},
            "postgresql://db:6432/app": {"postgres": {"url": "postgres://db:6432/app", "mode": "Advisory"}},
            "etcd://a:1,b/": {"etcd": {"endpoints": ["http://a:1", "http://b:2379"]}},
            "zookeeper://a/x": {"zookeeper": {"servers": ["a:2181"], "chroot": "/x"}},
        });

        for (text, expected) in expected.as_object().unwrap() {
            assert_eq!(
                &policy(BackendConfig::parse(text).unwrap()),
                expected,
                "{text}"
            );
        }

        assert_eq!(
            policy(BackendConfig::from_redis_url("a:1,rediss://b:2,c")),
            redlock
        );
        let single_server = json!({"redis": {"url": "redis://h:6379"}});
        assert_eq!(policy(BackendConfig::from_redis_url("h")), single_server);

        for unknown in ["", "mysql://h", "redis:h:1", "sentinel:a,b", "memory:1"] {
            assert!(BackendConfig::parse(unknown).is_err(), "{unknown}");
        }
    }
}

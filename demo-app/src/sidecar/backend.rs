//! Translates `--backend` or `REDIS_URL` into the `spec.backend` of a policy. Validation is left to
//! the sidecar.

use std::collections::BTreeMap;
use std::fmt;

use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use crate::error::CommandError;

/// The accepted formats of `--backend`, for the error message.
const SPELLINGS: &str = "memory, redis://HOST:PORT[/DB], redlock:HOST:PORT,HOST:PORT,HOST:PORT, sentinel:PRIMARY@HOST:PORT[,…], cluster:HOST:PORT[,…], etcd://HOST:PORT[,…], postgres://USER@HOST/DATABASE[?mode=Row] or zookeeper://HOST:PORT[,…]";

/// The backend section of a policy, and its credentials. The `Debug` output omits the credentials.
#[derive(Default)]
pub struct Backend {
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

impl fmt::Debug for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind, self.spec)
    }
}

impl Backend {
    /// Parses the value of `--backend`. The error does not repeat the value, which may contain a
    /// password.
    pub fn parse(text: &str) -> Result<Self, CommandError> {
        let unknown = || CommandError::Usage(format!("--backend: write {SPELLINGS}"));
        let (scheme, rest) = text.split_once(':').unwrap_or((text, ""));

        let mut backend = Self::default();
        let (kind, spec) = match (scheme, rest.strip_prefix("//")) {
            _ if text == "memory" => ("memory", json!({})),
            ("redis" | "rediss", Some(_)) => ("redis", backend.redis(text)),
            ("redlock", None) => ("redlock", backend.redlock(rest)),
            ("cluster", None) => ("redis", json!({"cluster": {"nodes": servers(rest, 6379)}})),
            ("sentinel", None) => {
                let (name, nodes) = rest.split_once('@').ok_or_else(unknown)?;
                let sentinel = json!({"masterName": name, "nodes": servers(nodes, 26379)});
                ("redis", json!({ "sentinel": sentinel }))
            }
            ("postgres" | "postgresql", Some(rest)) => ("postgres", backend.postgres(rest)),
            ("etcd", Some(rest)) => ("etcd", backend.etcd(rest)),
            ("zookeeper", Some(rest)) => ("zookeeper", backend.zookeeper(rest)),
            _ => return Err(unknown()),
        };

        Ok(backend.finish("--backend", kind, spec))
    }

    /// Parses the value of `REDIS_URL`: either one Redis server, or a comma-separated list of
    /// Redlock nodes.
    pub fn of_redis(text: &str) -> Self {
        let mut backend = Self::default();
        let (kind, spec) = if text.contains(',') {
            ("redlock", backend.redlock(text))
        } else {
            ("redis", backend.redis(text))
        };
        backend.finish("REDIS_URL", kind, spec)
    }

    /// Fills in the remaining fields, and adds a Secret reference if parsing found credentials.
    fn finish(mut self, option: &'static str, kind: &'static str, spec: Value) -> Self {
        self.option = option;
        self.kind = kind;
        self.spec = spec;

        if !self.secrets.is_empty() {
            self.spec["credentialsSecretRef"] = json!({ "name": "login" });
        }
        self
    }

    fn redis(&mut self, url: &str) -> Value {
        let (scheme, rest) = url.split_once("://").unwrap_or(("redis", url));
        let rest = self.take_login(rest);
        let (server, database) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        json!({ "url": format!("{scheme}://{}{database}", with_port(server, 6379)) })
    }

    fn redlock(&mut self, nodes: &str) -> Value {
        let nodes: Value = nodes.split(',').map(|node| self.redis(node)).collect();
        json!({ "nodes": nodes })
    }

    fn postgres(&mut self, rest: &str) -> Value {
        let rest = self.take_login(rest);
        let (rest, mode) = match rest.split_once("?mode=") {
            Some((rest, "row")) => (rest, "Row"),
            Some((rest, "advisory")) => (rest, "Advisory"),
            other => other.unwrap_or((rest, "Advisory")),
        };
        json!({ "url": format!("postgres://{rest}"), "mode": mode })
    }

    fn etcd(&mut self, rest: &str) -> Value {
        let servers = servers(self.take_login(rest).trim_end_matches('/'), 2379);
        let endpoints: Value = servers.iter().map(|s| format!("http://{s}")).collect();
        json!({ "endpoints": endpoints })
    }

    fn zookeeper(&mut self, rest: &str) -> Value {
        let rest = self.take_login(rest).trim_end_matches('/');
        match rest.find('/').map(|at| rest.split_at(at)) {
            Some((list, chroot)) => json!({ "servers": servers(list, 2181), "chroot": chroot }),
            None => json!({ "servers": servers(rest, 2181) }),
        }
    }

    /// Strips `USER:PASSWORD@` from the start of an address and stores it in `secrets`. A user name
    /// without a password stays in the address.
    fn take_login<'a>(&mut self, address: &'a str) -> &'a str {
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
fn servers(list: &str, default_port: u16) -> Vec<String> {
    list.split(',')
        .map(|server| with_port(server, default_port))
        .collect()
}

fn with_port(server: &str, default_port: u16) -> String {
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
    fn every_spelling_becomes_the_backend_of_a_policy() {
        let policy = |backend: Backend| json!({ (backend.kind): backend.spec });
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
            assert_eq!(&policy(Backend::parse(text).unwrap()), expected, "{text}");
        }

        assert_eq!(policy(Backend::of_redis("a:1,rediss://b:2,c")), redlock);
        let single_server = json!({"redis": {"url": "redis://h:6379"}});
        assert_eq!(policy(Backend::of_redis("h")), single_server);

        for unknown in ["", "mysql://h", "redis:h:1", "sentinel:a,b", "memory:1"] {
            assert!(Backend::parse(unknown).is_err(), "{unknown}");
        }
    }
}

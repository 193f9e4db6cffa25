//! The URL of the backend, which the demo passes to its sidecars. Only they parse and validate it.

use std::fmt;

/// A value for the sidecar's `PAWL_BACKEND`. It may contain a password, so `Debug` shows only the
/// kind of backend.
pub struct BackendUrl(String);

impl BackendUrl {
    /// Wraps the value of `--backend`.
    pub fn new(url: &str) -> Self {
        Self(url.to_owned())
    }

    /// Converts the value of `REDIS_URL`: either one Redis server, or a comma-separated list of
    /// Redlock nodes.
    pub fn from_redis_url(text: &str) -> Self {
        let scheme = if text.contains(',') {
            "redlock:"
        } else if text.contains("://") {
            ""
        } else {
            "redis://"
        };
        Self(format!("{scheme}{text}"))
    }

    /// Returns the URL, with any password.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Returns the name that a policy has for this kind of backend, such as `memory` or `redis`.
    pub fn kind(&self) -> &'static str {
        match self.0.split(':').next().unwrap_or_default() {
            "memory" => "memory",
            "redis" | "rediss" | "sentinel" | "cluster" => "redis",
            "redlock" => "redlock",
            "postgres" | "postgresql" => "postgres",
            "etcd" | "etcds" => "etcd",
            "zookeeper" => "zookeeper",
            "s3" | "gs" | "az" => "bucket",
            _ => "other",
        }
    }
}

impl fmt::Debug for BackendUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind())
    }
}

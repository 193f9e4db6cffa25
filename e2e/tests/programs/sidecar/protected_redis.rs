//! A Redis server that requires the password of
//! [`URL_WITH_PASSWORD`](pawl_fixtures::sidecar::URL_WITH_PASSWORD).

use pawl_e2e::{server::redis::RedisServer, sidecar::requests::start_redis};
use tempfile::TempDir;

/// The server, and the directory of the Unix socket on which sidecars reach it.
pub(super) struct ProtectedRedis {
    _server: RedisServer,
    dir: TempDir,
}

impl ProtectedRedis {
    pub(super) fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let server = start_redis(&[&format!("unixsocket {}/redis.sock", dir.path().display())]);
        let () = server.run(&["CONFIG", "SET", "requirepass", "hunter/2"]);

        Self {
            _server: server,
            dir,
        }
    }

    /// Returns the server's URL, as a policy has it.
    pub(super) fn url(&self) -> String {
        format!("unix://{}/redis.sock", self.dir.path().display())
    }

    /// Returns the flags that point a sidecar at this server, whatever host its URL names.
    pub(super) fn flags(&self) -> [String; 2] {
        [
            "--set".to_owned(),
            format!("backend.redis.url={}", self.url()),
        ]
    }
}

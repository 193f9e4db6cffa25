//! A Redis primary and its replica, monitored by three Sentinels.

use std::{
    collections::HashMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use pawl_fixtures::wait::wait_until;
use redis::{FromRedisValue, RedisResult};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::Instant;

use super::{
    ChildProcess,
    certs::{CertificateAuthority, TlsIdentity},
    free_port, loopback_addresses,
    redis::{PROGRAM, RedisOptions, RedisServer},
    replication::{ReplicationPair, wait_until_primary},
};

mod partition;

/// The name under which the Sentinels monitor the primary.
pub const PRIMARY_NAME: &str = "main";

/// Arguments for `SENTINEL DEBUG` that shorten the Sentinels' polling periods, in milliseconds.
/// With the defaults, they take up to ten seconds to notice a change.
///
/// Two rules limit how short the periods can be:
///
/// * A replica is only promoted if its state is less than five ping periods old, and that state is
///   read once a second during a failover.
/// * The other Sentinels must learn of a promotion within four publish periods. Otherwise they
///   demote the new primary again.
const DEBUG_PERIODS: [&str; 10] = [
    "info-period",
    "200",
    "publish-period",
    "600",
    "ping-period",
    "400",
    "ask-period",
    "100",
    "min-link-reconnect-period",
    "200",
];

/// Options for starting servers and Sentinels.
#[derive(Clone, Default)]
pub struct SentinelOptions {
    /// How long a primary may be unresponsive before it is replaced.
    pub down_after: Duration,
    /// The password of the Sentinels' `default` user.
    pub password: Option<&'static str>,
    /// Additional directives for the Sentinels, such as user definitions.
    pub directives: Vec<String>,
    /// Options for both Redis servers.
    pub servers: RedisOptions,
    /// If set, servers, Sentinels and clients use mutual TLS with certificates from this CA.
    pub authority: Option<Arc<CertificateAuthority>>,
    /// Whether the Sentinels keep their default periods, and there is a second replica, which is
    /// never promoted. A failover then has the phases and the duration that it has in production.
    pub is_like_production: bool,
}

/// Two Redis servers, of which one is the primary, and three Sentinels.
pub struct SentinelSet {
    servers: [RedisServer; 2],
    second_replica: Option<RedisServer>,
    sentinels: Vec<SentinelProcess>,
    password: String,
    dir: TempDir,
}

struct SentinelProcess {
    port: u16,
    tls_port: u16,
    process: ChildProcess,
}

impl SentinelSet {
    /// Starts the servers and the Sentinels.
    ///
    /// A primary that is unresponsive for `down_after` is replaced. `password` protects the
    /// Sentinels, not the servers.
    ///
    /// # Panics
    /// If the processes fail to start or to discover each other.
    pub fn start(down_after: Duration, password: Option<&'static str>) -> Self {
        Self::start_with(SentinelOptions {
            down_after,
            password,
            ..SentinelOptions::default()
        })
    }

    /// Like [`Self::start`], with further options.
    ///
    /// # Panics
    /// If the processes fail to start or to discover each other.
    pub fn start_with(options: SentinelOptions) -> Self {
        let identity = options.authority.as_ref().map(|authority| {
            let client_ca = Some(authority.certificate());
            (client_ca, authority.issue(&["127.0.0.1", "localhost"]))
        });
        let mut servers = options.servers.clone();
        if identity.is_some() {
            servers.tls.clone_from(&identity);
            servers.directives.push("tls-replication yes".to_owned());
        }

        let primary = RedisServer::start(servers.clone());
        let primary_port = match identity {
            Some(_) => primary.tls_port(),
            None => primary.port(),
        };
        servers.replica_of = Some(primary_port);
        let replica = RedisServer::start(servers.clone());
        servers.directives.push("replica-priority 0".to_owned());
        let second_replica = options
            .is_like_production
            .then(|| RedisServer::start(servers));

        let dir = TempDir::with_prefix("pawl-sentinel-").expect("the directory can be created");
        let identity = identity.map(|(_, identity)| identity);
        let sentinels = (0..3).map(|index| {
            SentinelProcess::start(&options, identity.as_ref(), primary_port, dir.path(), index)
        });
        let set = Self {
            sentinels: sentinels.collect(),
            servers: [primary, replica],
            second_replica,
            password: options.password.unwrap_or_default().to_owned(),
            dir,
        };

        let debug: Vec<&str> = ["SENTINEL", "DEBUG"]
            .into_iter()
            .chain(DEBUG_PERIODS)
            .collect();
        if !options.is_like_production {
            for index in 0..3 {
                wait_until("a Sentinel responds", || {
                    set.query::<String>(index, &debug).is_ok()
                });
            }
        }

        let replica_count = if options.is_like_production { "2" } else { "1" };
        wait_until("the Sentinels know each other and the replica", || {
            (0..3).all(|index| {
                set.primary_state(index).is_ok_and(|state| {
                    state["num-other-sentinels"] == "2"
                        && state["num-slaves"] == replica_count
                        && state["flags"] == "master"
                })
            })
        });
        set.pair().wait_until_synced();

        set
    }

    /// The state of the primary, as one Sentinel sees it.
    fn primary_state(&self, sentinel: usize) -> RedisResult<HashMap<String, String>> {
        self.query(sentinel, &["SENTINEL", "MASTER", PRIMARY_NAME])
    }

    /// The Sentinels' plaintext addresses, as `host:port`.
    pub fn addresses(&self) -> Vec<String> {
        loopback_addresses(self.ports())
    }

    /// The `spec.backend` of a policy that uses the Sentinels or proxies at these loopback ports.
    pub fn backend_at(ports: impl IntoIterator<Item = u16>) -> Value {
        let sentinel = json!({ "masterName": PRIMARY_NAME, "nodes": loopback_addresses(ports) });
        json!({ "redis": { "sentinel": sentinel } })
    }

    /// The Sentinels' plaintext ports.
    pub fn ports(&self) -> Vec<u16> {
        self.sentinels.iter().map(|node| node.port).collect()
    }

    /// The Sentinels' TLS addresses, as `host:port`.
    pub fn tls_addresses(&self) -> Vec<String> {
        let ports = self.sentinels.iter().map(|node| node.tls_port);
        ports.map(|port| format!("127.0.0.1:{port}")).collect()
    }

    /// Both servers, regardless of their current roles.
    pub const fn pair(&self) -> ReplicationPair<'_> {
        ReplicationPair([&self.servers[0], &self.servers[1]])
    }

    /// The server that started as the primary.
    pub fn initial_primary(&self) -> &RedisServer {
        &self.servers[0]
    }

    /// The server that started as the replica.
    pub fn initial_replica(&self) -> &RedisServer {
        &self.servers[1]
    }

    /// The replica that only a set [like in production](SentinelOptions::is_like_production) has.
    pub const fn second_replica(&self) -> Option<&RedisServer> {
        self.second_replica.as_ref()
    }

    /// The process of the Sentinel at `index`.
    pub fn sentinel(&self, index: usize) -> &ChildProcess {
        &self.sentinels[index].process
    }

    /// Starts the Sentinel at `index` again after it was killed, and waits until it responds.
    ///
    /// # Panics
    /// If it fails to start.
    pub fn restart_sentinel(&mut self, index: usize) {
        self.sentinels[index].process = launch_sentinel(self.dir.path(), index);
        wait_until("the Sentinel responds", || {
            self.primary_state(index).is_ok()
        });
    }

    /// Restarts the Sentinel at `index` as a pod does that has lost its configuration, and takes
    /// its own Redis for the primary.
    ///
    /// # Panics
    /// If it refuses that primary, or fails to start.
    pub fn restart_sentinel_with_primary(&mut self, index: usize, primary: &RedisServer) {
        let port = primary.port().to_string();
        for command in [
            &["SENTINEL", "REMOVE", PRIMARY_NAME][..],
            &["SENTINEL", "MONITOR", PRIMARY_NAME, "127.0.0.1", &port, "2"],
        ] {
            self.query::<()>(index, command)
                .expect("a Sentinel accepts another primary");
        }

        self.sentinel(index).kill();
        self.restart_sentinel(index);
    }

    /// Forces a failover of the healthy primary, and waits until the replica has been promoted. The
    /// new primary has every write that was acknowledged before this call.
    ///
    /// # Panics
    /// If the replica is not promoted in time.
    pub fn fail_over(&self) {
        self.pair().wait_until_synced();
        self.request_failover();
        self.wait_for_promotion();
    }

    /// Forces a failover, and returns as soon as the replica accepts writes. The Sentinels notice
    /// that later.
    pub fn promote_replica(&self) {
        self.request_failover();
        wait_until_primary(self.initial_replica());
    }

    /// Waits until all Sentinels give clients the address of the initial replica.
    pub fn wait_for_agreement(&self) {
        let command = ["SENTINEL", "GET-MASTER-ADDR-BY-NAME", PRIMARY_NAME];
        wait_until("all Sentinels name the new primary", || {
            (0..3).all(|index| {
                self.query::<(String, u16)>(index, &command)
                    .is_ok_and(|(_, port)| port == self.initial_replica().port())
            })
        });
    }

    fn request_failover(&self) {
        wait_until("the Sentinels agree to a failover", || {
            self.query::<String>(0, &["SENTINEL", "FAILOVER", PRIMARY_NAME])
                .is_ok()
        });
    }

    /// Forces a failover, but prevents the Sentinels from demoting the old primary for `duration`.
    /// The old primary keeps accepting writes during that time.
    ///
    /// # Panics
    /// If the primary is not replaced.
    pub fn isolate_primary(&self, duration: Duration) {
        let start = Instant::now();
        self.isolate_primary_until(|| start.elapsed() >= duration);
    }

    /// Like [`Self::isolate_primary`], but lasts until `is_over` returns `true`.
    ///
    /// # Panics
    /// If the primary is not replaced, or `is_over` does not return `true` in time.
    pub fn isolate_primary_until(&self, is_over: impl FnMut() -> bool) {
        let (primary, replica) = self.pair().wait_until_synced();
        // Revokes (`-`) or grants (`+`) the commands that Sentinels use to demote a primary.
        let change_acl = |sign: &str| {
            let rules =
                ["replicaof", "slaveof", "client|kill"].map(|command| format!("{sign}{command}"));
            let mut args = vec!["ACL", "SETUSER", "default"];
            args.extend(rules.iter().map(String::as_str));
            primary.try_run::<String>(&args)
        };

        change_acl("-").expect("the commands can be revoked");
        self.request_failover();
        wait_until_primary(replica);
        wait_until("the isolation of the primary is over", is_over);

        // The Sentinels may demote the server immediately, and close this connection before the
        // reply arrives.
        drop(change_acl("+"));
        self.pair().wait_until_synced();
    }

    /// Waits until two Sentinels report the initial replica as the primary. If the old primary is
    /// still running, it becomes a replica a few seconds later.
    ///
    /// # Panics
    /// If the replica is not promoted in time.
    pub fn wait_for_promotion(&self) {
        let port = self.initial_replica().port().to_string();
        wait_until("the replica is the primary", || {
            (0..2).all(|index| {
                self.primary_state(index)
                    .is_ok_and(|state| state["port"] == port)
            })
        });
    }

    /// Runs a command on one Sentinel.
    pub fn query<T: FromRedisValue>(&self, sentinel: usize, args: &[&str]) -> RedisResult<T> {
        let port = self.sentinels[sentinel].port;
        let login = if self.password.is_empty() {
            String::new()
        } else {
            format!(":{}@", self.password)
        };
        let client = redis::Client::open(format!("redis://{login}127.0.0.1:{port}"))?;
        let mut connection = client.get_connection_with_timeout(Duration::from_secs(5))?;

        let mut command = redis::Cmd::new();
        for arg in args {
            command.arg(arg);
        }
        command.query(&mut connection)
    }
}

impl SentinelProcess {
    /// Starts a Sentinel that monitors the primary on `primary_port`.
    fn start(
        options: &SentinelOptions,
        identity: Option<&TlsIdentity>,
        primary_port: u16,
        dir: &Path,
        index: usize,
    ) -> Self {
        let port = free_port();
        let tls_port = free_port();

        let mut lines = vec![
            format!("port {port}"),
            "bind 127.0.0.1".to_owned(),
            format!("dir {}", dir.display()),
            // The last argument is the quorum: how many Sentinels must agree that the primary is
            // down.
            format!("sentinel monitor {PRIMARY_NAME} 127.0.0.1 {primary_port} 2"),
            format!(
                "sentinel down-after-milliseconds {PRIMARY_NAME} {}",
                options.down_after.as_millis()
            ),
            // The next failover can start no earlier than twice this timeout after the last.
            format!("sentinel failover-timeout {PRIMARY_NAME} 3000"),
        ];
        if let Some(password) = options.password {
            lines.push(format!("requirepass {password}"));
            lines.push(format!("sentinel sentinel-pass {password}"));
        }
        if let (Some(identity), Some(authority)) = (identity, &options.authority) {
            let name = format!("sentinel-{index}");
            let client_ca = dir.join(format!("{name}-clients.crt"));
            identity.write(dir, &name);
            std::fs::write(&client_ca, authority.certificate()).expect("the directory is writable");
            lines.extend([
                format!("tls-port {tls_port}"),
                format!(
                    "tls-cert-file {}",
                    dir.join(format!("{name}.crt")).display()
                ),
                format!("tls-key-file {}", dir.join(format!("{name}.key")).display()),
                format!("tls-ca-cert-file {}", client_ca.display()),
                "tls-replication yes".to_owned(),
            ]);
        }
        lines.extend(options.directives.iter().cloned());

        let config = config_path(dir, index);
        std::fs::write(&config, lines.join("\n") + "\n").expect("the directory is writable");

        Self {
            port,
            tls_port,
            process: launch_sentinel(dir, index),
        }
    }
}

fn config_path(dir: &Path, index: usize) -> PathBuf {
    dir.join(format!("sentinel-{index}.conf"))
}

fn launch_sentinel(dir: &Path, index: usize) -> ChildProcess {
    let config = config_path(dir, index);
    let log = dir.join(format!("log-{index}"));
    let arguments = [config.as_os_str(), "--sentinel".as_ref()];
    ChildProcess::start(*PROGRAM, arguments, &[], None, &log)
}

//! A Redis primary and its replica, monitored by three Sentinels.

use std::{collections::HashMap, path::Path, sync::Arc, time::Duration};

use redis::{FromRedisValue, RedisResult};
use tempfile::TempDir;
use tokio::time::Instant;

use super::{
    Process,
    certs::{Authority, Identity},
    free_port,
    redis::{PROGRAM, RedisOptions, RedisServer},
    replication::{Pair, until, until_it_leads},
};

/// The name under which the Sentinels monitor the primary.
pub const PRIMARY: &str = "main";

/// Arguments for `SENTINEL DEBUG` that shorten the Sentinels' polling periods, in milliseconds.
/// With the defaults, they take up to ten seconds to notice a change.
///
/// Two rules limit how short the periods can be:
///
/// * A replica is only promoted if its state is less than five ping periods old, and that state is
///   read once a second during a failover.
/// * The other Sentinels must learn of a promotion within four publish periods. Otherwise they
///   demote the new primary again.
const PERIODS: [&str; 10] = [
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
    pub authority: Option<Arc<Authority>>,
}

/// Two Redis servers, of which one is the primary, and three Sentinels.
pub struct SentinelSet {
    servers: [RedisServer; 2],
    sentinels: Vec<Sentinel>,
    password: String,
    _folder: TempDir,
}

struct Sentinel {
    port: u16,
    tls_port: u16,
    process: Process,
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
            let clients = Some(authority.certificate());
            (clients, authority.issue(&["127.0.0.1", "localhost"], false))
        });
        let mut servers = options.servers.clone();
        if identity.is_some() {
            servers.tls.clone_from(&identity);
            servers.directives.push("tls-replication yes".to_owned());
        }

        let primary = RedisServer::start(servers.clone());
        let watched = match identity {
            Some(_) => primary.tls_port(),
            None => primary.port(),
        };
        let replica = RedisServer::start(RedisOptions {
            replica_of: Some(watched),
            ..servers
        });

        let folder = TempDir::with_prefix("pawl-sentinel-").expect("the directory can be created");
        let identity = identity.map(|(_, identity)| identity);
        let sentinels = (0..3).map(|index| {
            Sentinel::start(&options, identity.as_ref(), watched, folder.path(), index)
        });
        let set = Self {
            sentinels: sentinels.collect(),
            servers: [primary, replica],
            password: options.password.unwrap_or_default().to_owned(),
            _folder: folder,
        };

        let debug: Vec<&str> = ["SENTINEL", "DEBUG"].into_iter().chain(PERIODS).collect();
        for index in 0..3 {
            until("a Sentinel responds", || {
                set.ask::<String>(index, &debug).is_ok()
            });
        }

        until("the Sentinels know each other and the replica", || {
            (0..3).all(|index| {
                set.known_to(index).is_ok_and(|known| {
                    known["num-other-sentinels"] == "2"
                        && known["num-slaves"] == "1"
                        && known["flags"] == "master"
                })
            })
        });
        set.pair().settled();

        set
    }

    /// The state of the primary, as one Sentinel sees it.
    fn known_to(&self, sentinel: usize) -> RedisResult<HashMap<String, String>> {
        self.ask(sentinel, &["SENTINEL", "MASTER", PRIMARY])
    }

    /// The Sentinels' plaintext addresses, as `host:port`.
    pub fn nodes(&self) -> Vec<String> {
        let ports = self.ports().into_iter();
        ports.map(|port| format!("127.0.0.1:{port}")).collect()
    }

    /// The Sentinels' plaintext ports.
    pub fn ports(&self) -> Vec<u16> {
        self.sentinels.iter().map(|node| node.port).collect()
    }

    /// The Sentinels' TLS addresses, as `host:port`.
    pub fn tls_nodes(&self) -> Vec<String> {
        let ports = self.sentinels.iter().map(|node| node.tls_port);
        ports.map(|port| format!("127.0.0.1:{port}")).collect()
    }

    /// Both servers, regardless of their current roles.
    pub const fn pair(&self) -> Pair<'_> {
        Pair([&self.servers[0], &self.servers[1]])
    }

    /// The server that started as the primary.
    pub fn first(&self) -> &RedisServer {
        &self.servers[0]
    }

    /// The server that started as the replica.
    pub fn second(&self) -> &RedisServer {
        &self.servers[1]
    }

    /// The process of the Sentinel at `index`.
    pub fn sentinel(&self, index: usize) -> &Process {
        &self.sentinels[index].process
    }

    /// Forces a failover of the healthy primary, and waits until the replica has been promoted. The
    /// new primary has every write that was acknowledged before this call.
    ///
    /// # Panics
    /// If the replica is not promoted in time.
    pub fn fail_over(&self) {
        self.pair().settled();
        self.order_failover();
        self.second_leads();
    }

    fn order_failover(&self) {
        until("the Sentinels agree to a failover", || {
            self.ask::<String>(0, &["SENTINEL", "FAILOVER", PRIMARY])
                .is_ok()
        });
    }

    /// Forces a failover, but prevents the Sentinels from demoting the old primary for `duration`.
    /// It keeps accepting writes during that time.
    ///
    /// # Panics
    /// If the primary is not replaced.
    pub fn isolate_primary(&self, time: Duration) {
        let start = Instant::now();
        self.isolate_primary_until(|| start.elapsed() >= time);
    }

    /// Like [`Self::isolate_primary`], but lasts until `is_over` returns `true`.
    ///
    /// # Panics
    /// If the primary is not replaced, or `is_over` does not return `true` in time.
    pub fn isolate_primary_until(&self, is_over: impl FnMut() -> bool) {
        let (primary, replica) = self.pair().settled();
        // Revokes (`-`) or grants (`+`) the commands that Sentinels use to demote a primary.
        let change = |sign: &str| {
            let rights =
                ["replicaof", "slaveof", "client|kill"].map(|right| format!("{sign}{right}"));
            let mut words = vec!["ACL", "SETUSER", "default"];
            words.extend(rights.iter().map(String::as_str));
            primary.try_run::<String>(&words)
        };

        change("-").expect("the commands can be revoked");
        self.order_failover();
        until_it_leads(replica);
        until("the isolation of the primary is over", is_over);

        // The Sentinels may demote the server immediately, and close this connection before the
        // reply arrives.
        drop(change("+"));
        self.pair().settled();
    }

    /// Waits until two Sentinels report the initial replica as the primary. If the old primary is
    /// still running, it becomes a replica a few seconds later.
    ///
    /// # Panics
    /// If the replica is not promoted in time.
    pub fn second_leads(&self) {
        let port = self.second().port().to_string();
        until("the replica is the primary", || {
            (0..2).all(|index| {
                self.known_to(index)
                    .is_ok_and(|known| known["port"] == port)
            })
        });
    }

    /// Runs a command on one Sentinel.
    fn ask<T: FromRedisValue>(&self, sentinel: usize, words: &[&str]) -> RedisResult<T> {
        let port = self.sentinels[sentinel].port;
        let login = if self.password.is_empty() {
            String::new()
        } else {
            format!(":{}@", self.password)
        };
        let client = redis::Client::open(format!("redis://{login}127.0.0.1:{port}"))?;
        let mut connection = client.get_connection_with_timeout(Duration::from_secs(5))?;

        let mut command = redis::Cmd::new();
        for word in words {
            command.arg(word);
        }
        command.query(&mut connection)
    }
}

impl Sentinel {
    /// Starts a Sentinel that monitors the primary on `primary_port`.
    fn start(
        options: &SentinelOptions,
        identity: Option<&Identity>,
        watched: u16,
        folder: &Path,
        index: usize,
    ) -> Self {
        let port = free_port();
        let tls_port = free_port();

        let mut lines = vec![
            format!("port {port}"),
            "bind 127.0.0.1".to_owned(),
            format!("dir {}", folder.display()),
            format!("sentinel monitor {PRIMARY} 127.0.0.1 {watched} 2"),
            format!(
                "sentinel down-after-milliseconds {PRIMARY} {}",
                options.down_after.as_millis()
            ),
            // The next failover can start no earlier than twice this timeout after the last.
            format!("sentinel failover-timeout {PRIMARY} 3000"),
        ];
        if let Some(password) = options.password {
            lines.push(format!("requirepass {password}"));
            lines.push(format!("sentinel sentinel-pass {password}"));
        }
        if let (Some(identity), Some(authority)) = (identity, &options.authority) {
            let name = format!("sentinel-{index}");
            let clients = folder.join(format!("{name}-clients.crt"));
            identity.write(folder, &name);
            std::fs::write(&clients, authority.certificate()).expect("the directory is writable");
            lines.extend([
                format!("tls-port {tls_port}"),
                format!(
                    "tls-cert-file {}",
                    folder.join(format!("{name}.crt")).display()
                ),
                format!(
                    "tls-key-file {}",
                    folder.join(format!("{name}.key")).display()
                ),
                format!("tls-ca-cert-file {}", clients.display()),
                "tls-replication yes".to_owned(),
            ]);
        }
        lines.extend(options.directives.iter().cloned());

        let config = folder.join(format!("sentinel-{index}.conf"));
        std::fs::write(&config, lines.join("\n") + "\n").expect("the directory is writable");

        let log = folder.join(format!("log-{index}"));
        let arguments = [config.as_os_str(), "--sentinel".as_ref()];
        Self {
            port,
            tls_port,
            process: Process::start(*PROGRAM, arguments, &[], None, &log),
        }
    }
}

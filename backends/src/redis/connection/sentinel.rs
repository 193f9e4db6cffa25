//! Looks up the current primary at a set of Sentinels.
//!
//! All Sentinels are queried before each new connection to the primary. The response with the
//! newest configuration epoch wins, because a Sentinel that was partitioned during a failover still
//! reports the old primary. An epoch older than one seen before is accepted only if a majority of
//! the configured Sentinels has responded, which means that an administrator has reset them.
//!
//! In addition, [`SentinelClient::follow_failovers`] subscribes to the announcements of one
//! Sentinel, so that a failover is noticed even while the old primary still responds.
//!
//! Source: <https://redis.io/docs/latest/develop/reference/sentinel-clients/>.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::{StreamExt as _, stream::FuturesUnordered};
use pawl_crds::conditions::reasons;
use pawl_lock::backend::{CallOutcome, ErrorCategory};
use rand::RngExt as _;
use redis::{Cmd, RedisError, Value};
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout, timeout_at},
};
use tokio_util::sync::CancellationToken;

use super::{
    Address, CredentialsSource, Endpoint, Kind, Socket, Subscription, TlsSource, dial::reach,
};
use crate::redis::errors::Failure;

/// How long to wait for the other Sentinels after the first successful response.
const GRACE: Duration = Duration::from_millis(200);
/// How long one Sentinel may take to respond. Also the average pause before resubscribing.
const PATIENCE: Duration = Duration::from_secs(1);
/// How often the subscribed Sentinel is pinged.
const PROBE_EVERY: Duration = Duration::from_secs(5);
/// The channel on which a Sentinel announces a failover.
const ANNOUNCEMENTS: &str = "+switch-master";

/// A client for the Sentinels that monitor one primary.
pub struct Sentinels {
    /// The primary's name in the Sentinels' configuration.
    name: String,
    nodes: Vec<Endpoint>,
    /// The configuration epoch of the last accepted response.
    newest: AtomicU64,
}

/// The primary that one Sentinel reports.
#[derive(Clone, Debug)]
struct Primary {
    address: Address,
    epoch: u64,
}

impl Sentinels {
    /// Creates a client for the Sentinels at `nodes`, which know the primary as `name`.
    pub fn new(
        name: String,
        nodes: Vec<Address>,
        tls: Option<&TlsSource>,
        credentials: &CredentialsSource,
        connect_timeout: Duration,
    ) -> Self {
        let nodes = nodes.into_iter().map(|address| Endpoint {
            address,
            database: 0,
            tls: tls.cloned(),
            credentials: credentials.clone(),
            connect_timeout,
            kind: Kind::Sentinel,
        });

        Self {
            name,
            nodes: nodes.collect(),
            newest: AtomicU64::new(0),
        }
    }

    /// Returns the primary's name in the Sentinels' configuration.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Looks up the address of the current primary. Cancel safe.
    ///
    /// # Errors
    /// Fails if no Sentinel responds, if none knows the primary's name, or if those that respond
    /// have missed a failover that was already seen.
    pub(super) async fn primary(&self) -> Result<Address, Failure> {
        let mut asking: FuturesUnordered<_> =
            self.nodes.iter().map(|node| self.ask(node)).collect();
        let mut until = Instant::now() + PATIENCE + GRACE;
        let mut found = Vec::new();
        let mut failure = None;

        while let Ok(Some(answer)) = timeout_at(until, asking.next()).await {
            match answer {
                Ok(primary) => {
                    found.push(primary);
                    until = until.min(Instant::now() + GRACE);
                }
                // An error from a Sentinel that responded is more useful than a connection error.
                Err(other) => {
                    let is_better = failure.as_ref().is_none_or(|known: &Failure| {
                        known.category == ErrorCategory::Connection
                            && other.category != ErrorCategory::Connection
                    });
                    if is_better {
                        failure = Some(other);
                    }
                }
            }

            if found.len() > self.nodes.len() / 2 {
                break;
            }
        }

        let newest = self.newest.load(Ordering::Relaxed);
        let Some(primary) = choose(&found, self.nodes.len(), newest) else {
            return Err(match failure {
                Some(failure) if found.is_empty() => failure,
                _ if found.is_empty() => self.failure("no Sentinel answers"),
                _ => self.failure("the Sentinels that answer are behind the last failover"),
            });
        };

        self.newest.store(primary.epoch, Ordering::Relaxed);
        Ok(primary.address.clone())
    }

    fn failure(&self, problem: &str) -> Failure {
        Failure::new(
            ErrorCategory::Connection,
            CallOutcome::NotApplied,
            format!("the primary {} cannot be found: {problem}", self.name),
        )
    }

    /// Queries one Sentinel, over a temporary connection.
    async fn ask(&self, node: &Endpoint) -> Result<Primary, Failure> {
        let asked = async {
            let connection = reach(node, None, &CancellationToken::new()).await?;
            let mut command = Cmd::new();
            command.arg("SENTINEL").arg("MASTER").arg(&self.name);
            let answer = connection.exchange(&command).await;
            answer.map_err(|error| self.refused(node, &error))
        };
        let answer = timeout(PATIENCE, asked).await.unwrap_or_else(|_| {
            Err(Failure::new(
                ErrorCategory::Connection,
                CallOutcome::NotApplied,
                format!("the Sentinel {} does not answer", node.name()),
            ))
        })?;

        read(&answer).ok_or_else(|| {
            Failure::new(
                ErrorCategory::Protocol,
                CallOutcome::NotApplied,
                format!(
                    "the Sentinel {} gives an answer that is not understood",
                    node.name()
                ),
            )
        })
    }

    /// Classifies a Sentinel's error response to `SENTINEL MASTER`.
    fn refused(&self, node: &Endpoint, error: &RedisError) -> Failure {
        let says = |part| error.detail().is_some_and(|detail| detail.contains(part));
        let config = |problem: String| {
            Failure::new(ErrorCategory::Config, CallOutcome::NotApplied, problem)
                .with_reason(reasons::UNREACHABLE)
        };

        if says("No such master") {
            config(format!(
                "the Sentinel {} does not know a primary called {}: compare masterName with `SENTINEL MASTERS`",
                node.name(),
                self.name
            ))
        } else if says("unknown command") {
            config(format!(
                "the server {} is not a Sentinel: sentinel.nodes takes Sentinels, usually at port 26379",
                node.name()
            ))
        } else if error.code() == Some("NOPERM") {
            config(format!(
                "the Sentinel {} denies its user `SENTINEL MASTER`: grant it +sentinel|master",
                node.name()
            ))
            .with_reason(reasons::AUTH_FAILED)
        } else {
            Failure::of_connect(&node.name(), error)
        }
    }

    /// Stays subscribed to the failover announcements of one Sentinel, and moves on to the next
    /// Sentinel when the connection fails.
    pub(super) async fn subscribe(&self, announced: &Arc<Notify>) {
        let notify = Arc::clone(announced);
        let subscription = Subscription {
            channel: ANNOUNCEMENTS.to_owned(),
            notify: Arc::new(move |_| notify.notify_one()),
        };

        let first = rand::rng().random_range(0..self.nodes.len().max(1));
        for node in self.nodes.iter().cycle().skip(first) {
            let ended = CancellationToken::new();
            let reached = timeout(PATIENCE, reach(node, Some(&subscription), &ended));
            if let Ok(Ok(connection)) = reached.await {
                // A failover may have been announced while there was no subscription.
                announced.notify_one();
                stays(&connection, &ended).await;
            }

            let pause = PATIENCE.mul_f64(rand::rng().random_range(0.5..1.5));
            sleep(pause).await;
        }
    }
}

impl fmt::Debug for Sentinels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Sentinels").field(&self.name).finish()
    }
}

/// Waits until a connection closes or stops responding to pings.
async fn stays(connection: &Socket, ended: &CancellationToken) {
    let mut ping = Cmd::new();
    ping.arg("PING");

    while timeout(PROBE_EVERY, ended.cancelled()).await.is_err() {
        if timeout(PATIENCE, connection.exchange(&ping)).await.is_err() {
            return;
        }
    }
}

/// Picks the report with the newest epoch. If that is older than `last_epoch`, it is accepted only
/// if a majority of the `sentinel_count` Sentinels has reported.
fn choose(found: &[Primary], nodes: usize, newest: u64) -> Option<&Primary> {
    let best = found.iter().max_by_key(|primary| primary.epoch)?;
    let is_majority = found.len() > nodes / 2;
    (best.epoch >= newest || is_majority).then_some(best)
}

/// Parses the response to `SENTINEL MASTER`, which is either a map or a flat list of names and
/// values.
fn read(answer: &Value) -> Option<Primary> {
    let fields: std::collections::HashMap<String, String> =
        redis::from_redis_value_ref(answer).ok()?;
    Some(Primary {
        address: Address::Tcp {
            host: fields.get("ip")?.clone(),
            port: fields.get("port")?.parse().ok()?,
        },
        epoch: fields.get("config-epoch")?.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(found: &[Primary], nodes: usize, newest: u64) -> Option<String> {
        choose(found, nodes, newest).map(|primary| primary.address.name())
    }

    fn primary(host: &str, epoch: u64) -> Primary {
        let host = host.to_owned();
        Primary {
            address: Address::Tcp { host, port: 6379 },
            epoch,
        }
    }

    #[test]
    fn the_newest_configuration_counts() {
        let found = [primary("old", 3), primary("new", 4), primary("old", 3)];
        assert_eq!(chosen(&found, 3, 0).unwrap(), "new:6379");
        assert_eq!(chosen(&[], 3, 0), None);
    }

    #[test]
    fn a_sentinel_behind_a_failover_that_was_seen_does_not_lead_back() {
        let behind = [primary("old", 3)];
        assert_eq!(chosen(&behind, 3, 4), None);
        assert_eq!(chosen(&behind, 3, 3).unwrap(), "old:6379");
    }

    #[test]
    fn most_sentinels_are_believed_after_a_reset() {
        let reset = [primary("new", 0), primary("new", 0)];
        assert_eq!(chosen(&reset, 3, 7).unwrap(), "new:6379");
        assert_eq!(chosen(&reset[..1], 1, 7).unwrap(), "new:6379");
    }

    #[test]
    fn answers_are_read_as_map_and_as_list() {
        let text = |text: &str| Value::BulkString(text.as_bytes().to_vec());
        let pairs = [
            ("name", "m"),
            ("ip", "::1"),
            ("port", "6380"),
            ("config-epoch", "2"),
        ];
        let map = Value::Map(pairs.map(|(name, value)| (text(name), text(value))).into());
        let list = pairs
            .iter()
            .flat_map(|(name, value)| [text(name), text(value)]);

        for answer in [map, Value::Array(list.collect())] {
            let primary = read(&answer).unwrap();
            assert_eq!((&*primary.address.name(), primary.epoch), ("[::1]:6380", 2));
        }

        assert!(read(&Value::Array(vec![text("ip"), text("host")])).is_none());
    }
}

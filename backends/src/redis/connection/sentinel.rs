//! Looks up the current primary at a set of Sentinels.
//!
//! All Sentinels are queried before each new connection to the primary. Each reports a
//! *configuration epoch*, a number that increases with every failover. The response with the newest
//! epoch wins, because a Sentinel that was partitioned during a failover still reports the old
//! primary. An epoch older than one seen before is accepted only if a majority of the configured
//! Sentinels keeps reporting it for [`RESET_DELAY`], as after an administrator has reset them.
//!
//! In addition, [`SentinelClient::follow_failovers`] subscribes to the announcements of all
//! Sentinels, so that a failover is noticed even while the old primary still responds. One would
//! not do: the Sentinel that leads a failover announces it only after it has moved all replicas.
//!
//! Source: <https://redis.io/docs/latest/develop/reference/sentinel-clients/>.

use std::{fmt, sync::Arc, time::Duration};

use futures::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use parking_lot::Mutex;
use pawl_lock::backend::{CallOutcome, ErrorCategory, status_reasons};
use rand::RngExt as _;
use redis::{Cmd, RedisError, Value};
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout, timeout_at},
};
use tokio_util::sync::CancellationToken;

use super::{
    ChannelSubscription, CredentialsSource, RedisEndpoint, RedisSocket, ServerAddress, ServerKind,
    TlsSource, dial::connect,
};
use crate::redis::errors::RedisBackendError;

/// How long to wait for the other Sentinels once a majority has responded.
const GRACE_PERIOD: Duration = Duration::from_millis(200);
/// How long one Sentinel may take to respond. Also the average pause before resubscribing.
pub(super) const SENTINEL_TIMEOUT: Duration = Duration::from_secs(1);
/// How often each Sentinel is pinged.
const PING_INTERVAL: Duration = Duration::from_secs(5);
/// How long an older epoch must persist to count as a reset. Sentinels that merely lag catch up
/// sooner, because they exchange their configuration every 2 s.
const RESET_DELAY: Duration = Duration::from_secs(5);
/// The channel on which a Sentinel announces a failover.
const FAILOVER_CHANNEL: &str = "+switch-master";

/// A client for the Sentinels that monitor one primary.
pub struct SentinelClient {
    /// The primary's name in the Sentinels' configuration.
    name: String,
    nodes: Vec<RedisEndpoint>,
    history: Mutex<EpochHistory>,
}

/// What earlier look-ups have found.
#[derive(Default)]
struct EpochHistory {
    /// The configuration epoch of the last accepted response.
    last_epoch: u64,
    /// Since when every look-up has reached a majority, and found only older epochs.
    older_since: Option<Instant>,
}

/// The primary that one Sentinel reports.
#[derive(Clone, Debug)]
struct PrimaryReport {
    address: ServerAddress,
    epoch: u64,
}

/// The result of a look-up.
pub(super) struct FoundPrimary {
    pub(super) address: ServerAddress,
    /// Whether every Sentinel reported this address.
    pub(super) is_unanimous: bool,
}

impl SentinelClient {
    /// Creates a client for the Sentinels at `nodes`, which know the primary as `name`.
    pub fn new(
        name: String,
        nodes: Vec<ServerAddress>,
        tls: Option<&TlsSource>,
        credentials: &CredentialsSource,
        connect_timeout: Duration,
    ) -> Self {
        let nodes = nodes.into_iter().map(|address| RedisEndpoint {
            address,
            database: 0,
            tls: tls.cloned(),
            credentials: credentials.clone(),
            connect_timeout,
            kind: ServerKind::Sentinel,
        });

        Self {
            name,
            nodes: nodes.collect(),
            history: Mutex::default(),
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
    pub(super) async fn find_primary(&self) -> Result<FoundPrimary, RedisBackendError> {
        let mut queries: FuturesUnordered<_> =
            self.nodes.iter().map(|node| self.query(node)).collect();
        let mut give_up_at = Instant::now() + SENTINEL_TIMEOUT + GRACE_PERIOD;
        let mut reports = Vec::new();
        let mut best_error = None;

        // A majority is not enough, because at first only one Sentinel knows of a failover.
        while let Ok(Some(result)) = timeout_at(give_up_at, queries.next()).await {
            match result {
                Ok(primary) => {
                    reports.push(primary);
                    if reports.len() > self.nodes.len() / 2 {
                        give_up_at = give_up_at.min(Instant::now() + GRACE_PERIOD);
                    }
                }
                // An error from a Sentinel that responded is more useful than a connection error.
                Err(error) => {
                    let is_better = best_error.as_ref().is_none_or(|known: &RedisBackendError| {
                        known.category == ErrorCategory::Connection
                            && error.category != ErrorCategory::Connection
                    });
                    if is_better {
                        best_error = Some(error);
                    }
                }
            }
        }

        let chosen = self
            .history
            .lock()
            .choose_primary(&reports, self.nodes.len(), Instant::now());
        let Some(primary) = chosen else {
            return Err(match best_error {
                Some(best_error) if reports.is_empty() => best_error,
                _ if reports.is_empty() => self.lookup_error("no Sentinel responded"),
                _ => self
                    .lookup_error("the Sentinels that responded have not seen the latest failover"),
            });
        };

        let agrees = |report: &&PrimaryReport| report.address.name() == primary.address.name();
        Ok(FoundPrimary {
            address: primary.address.clone(),
            is_unanimous: reports.iter().filter(agrees).count() == self.nodes.len(),
        })
    }

    fn lookup_error(&self, problem: &str) -> RedisBackendError {
        RedisBackendError::new(
            ErrorCategory::Connection,
            CallOutcome::NotApplied,
            format!("cannot find the primary {}: {problem}", self.name),
        )
    }

    /// Queries one Sentinel, over a temporary connection.
    async fn query(&self, node: &RedisEndpoint) -> Result<PrimaryReport, RedisBackendError> {
        let request = async {
            let connection = connect(node, None, &CancellationToken::new()).await?;

            // During a failover, `MASTER` has the new epoch with the old address. In this order,
            // the address is never older than the epoch.
            let mut pipeline = redis::pipe();
            for subcommand in ["MASTER", "GET-MASTER-ADDR-BY-NAME"] {
                pipeline.cmd("SENTINEL").arg(subcommand).arg(&self.name);
            }
            let responses = connection.pipeline(&pipeline).await;
            responses.map_err(|error| self.classify_error(node, &error))
        };
        let responses = timeout(SENTINEL_TIMEOUT, request)
            .await
            .unwrap_or_else(|_| {
                Err(RedisBackendError::new(
                    ErrorCategory::Connection,
                    CallOutcome::NotApplied,
                    format!("the Sentinel {} is not responding", node.name()),
                ))
            })?;

        parse_primary(&responses).ok_or_else(|| {
            RedisBackendError::new(
                ErrorCategory::Protocol,
                CallOutcome::NotApplied,
                format!("the Sentinel {} sent an unexpected response", node.name()),
            )
        })
    }

    /// Classifies a Sentinel's error response to a query.
    fn classify_error(&self, node: &RedisEndpoint, error: &RedisError) -> RedisBackendError {
        let detail_contains = |part| error.detail().is_some_and(|detail| detail.contains(part));
        let config_error = |problem: String| {
            RedisBackendError::new(ErrorCategory::Config, CallOutcome::NotApplied, problem)
                .with_reason(status_reasons::UNREACHABLE)
        };

        if detail_contains("No such master") {
            config_error(format!(
                "the Sentinel {} does not monitor a primary named {}: check masterName against \
                 `SENTINEL MASTERS`",
                node.name(),
                self.name
            ))
        } else if detail_contains("unknown command") {
            config_error(format!(
                "the server {} is not a Sentinel: sentinel.nodes must list Sentinels, usually on \
                 port 26379",
                node.name()
            ))
        } else if error.code() == Some("NOPERM") {
            config_error(format!(
                "the Sentinel {} denied the lookup of the primary: grant the user \
                 +sentinel|master +sentinel|get-master-addr-by-name",
                node.name()
            ))
            .with_reason(status_reasons::AUTH_FAILED)
        } else {
            RedisBackendError::from_connect(&node.name(), error)
        }
    }

    /// Stays subscribed to the failover announcements of all Sentinels, and notifies `announced` of
    /// each. Never returns.
    pub(super) async fn subscribe(&self, announced: &Arc<Notify>) {
        let notify = Arc::clone(announced);
        let subscription = ChannelSubscription {
            channel: FAILOVER_CHANNEL.to_owned(),
            notify: Arc::new(move |_| notify.notify_one()),
        };

        let nodes = self.nodes.iter();
        join_all(nodes.map(|node| stay_subscribed(node, &subscription, announced))).await;
    }
}

impl fmt::Debug for SentinelClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Sentinels").field(&self.name).finish()
    }
}

async fn stay_subscribed(
    node: &RedisEndpoint,
    subscription: &ChannelSubscription,
    announced: &Notify,
) {
    loop {
        let closed = CancellationToken::new();
        let dial = timeout(SENTINEL_TIMEOUT, connect(node, Some(subscription), &closed));
        if let Ok(Ok(connection)) = dial.await {
            // A failover may have been announced while there was no subscription.
            announced.notify_one();
            wait_until_broken(&connection, &closed).await;
        }

        let pause = SENTINEL_TIMEOUT.mul_f64(rand::rng().random_range(0.5..1.5));
        sleep(pause).await;
    }
}

/// Waits until a connection closes or stops responding to pings.
async fn wait_until_broken(connection: &RedisSocket, closed: &CancellationToken) {
    let mut ping = Cmd::new();
    ping.arg("PING");

    while timeout(PING_INTERVAL, closed.cancelled()).await.is_err() {
        if timeout(SENTINEL_TIMEOUT, connection.round_trip(&ping))
            .await
            .is_err()
        {
            return;
        }
    }
}

impl EpochHistory {
    /// Picks the report with the newest epoch. An older epoch than the last one needs a majority of
    /// the `sentinel_count` Sentinels for [`RESET_DELAY`]. Even a response from all of them proves
    /// no reset, because one address may lead to several Sentinels.
    fn choose_primary<'a>(
        &mut self,
        reports: &'a [PrimaryReport],
        sentinel_count: usize,
        now: Instant,
    ) -> Option<&'a PrimaryReport> {
        let older_since = self.older_since.take().unwrap_or(now);
        let newest = reports.iter().max_by_key(|primary| primary.epoch)?;

        if newest.epoch < self.last_epoch {
            if reports.len() <= sentinel_count / 2 {
                return None;
            }
            if now < older_since + RESET_DELAY {
                self.older_since = Some(older_since);
                return None;
            }
        }

        self.last_epoch = newest.epoch;
        Some(newest)
    }
}

/// Parses the responses to `SENTINEL MASTER`, which is either a map or a flat list of names and
/// values, and to `SENTINEL GET-MASTER-ADDR-BY-NAME`.
fn parse_primary(responses: &[Value]) -> Option<PrimaryReport> {
    let [state, address] = responses.first_chunk()?;
    let fields: std::collections::HashMap<String, String> =
        redis::from_redis_value_ref(state).ok()?;
    let (host, port) = redis::from_redis_value_ref(address).ok()?;

    Some(PrimaryReport {
        address: ServerAddress::Tcp { host, port },
        epoch: fields.get("config-epoch")?.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the choice after the reports have persisted for [`RESET_DELAY`].
    fn chosen_address(
        reports: &[PrimaryReport],
        sentinel_count: usize,
        last_epoch: u64,
    ) -> Option<String> {
        let mut history = EpochHistory {
            last_epoch,
            older_since: None,
        };
        let start = Instant::now();
        history.choose_primary(reports, sentinel_count, start);
        history
            .choose_primary(reports, sentinel_count, start + RESET_DELAY)
            .map(|primary| primary.address.name())
    }

    fn primary(host: &str, epoch: u64) -> PrimaryReport {
        let host = host.to_owned();
        PrimaryReport {
            address: ServerAddress::Tcp { host, port: 6379 },
            epoch,
        }
    }

    #[test]
    fn newest_epoch_wins() {
        let reports = [primary("old", 3), primary("new", 4), primary("old", 3)];
        assert_eq!(chosen_address(&reports, 3, 0).unwrap(), "new:6379");
        assert_eq!(chosen_address(&[], 3, 0), None);
    }

    #[test]
    fn minority_with_an_outdated_epoch_is_ignored() {
        let behind = [primary("old", 3)];
        assert_eq!(chosen_address(&behind, 3, 4), None);
        assert_eq!(chosen_address(&behind, 3, 3).unwrap(), "old:6379");
    }

    #[test]
    fn majority_with_an_older_epoch_is_accepted_after_a_reset() {
        let reset = [primary("new", 0), primary("new", 0)];
        assert_eq!(chosen_address(&reset, 3, 7).unwrap(), "new:6379");
        assert_eq!(chosen_address(&reset[..1], 1, 7).unwrap(), "new:6379");
    }

    #[test]
    fn lagging_sentinels_are_not_taken_for_a_reset() {
        let leader = [primary("new", 4)];
        let lagging = [primary("old", 3), primary("old", 3)];
        let mut history = EpochHistory::default();
        let start = Instant::now();

        for now in [start, start + RESET_DELAY] {
            assert!(history.choose_primary(&leader, 3, now).is_some());
            assert!(history.choose_primary(&lagging, 3, now).is_none());
            assert!(history.choose_primary(&lagging[..1], 1, now).is_none());
        }
    }

    #[test]
    fn response_is_parsed_as_a_map_or_a_list() {
        let text = |text: &str| Value::BulkString(text.as_bytes().to_vec());
        let pairs = [
            ("name", "m"),
            ("ip", "old"),
            ("port", "6379"),
            ("config-epoch", "2"),
        ];
        let map = Value::Map(pairs.map(|(name, value)| (text(name), text(value))).into());
        let list = pairs
            .iter()
            .flat_map(|(name, value)| [text(name), text(value)]);

        let address = Value::Array(vec![text("::1"), text("6380")]);

        for response in [map, Value::Array(list.collect())] {
            let primary = parse_primary(&[response, address.clone()]).unwrap();
            assert_eq!((&*primary.address.name(), primary.epoch), ("[::1]:6380", 2));
        }

        let without_epoch = Value::Array(vec![text("ip"), text("host")]);
        assert!(parse_primary(&[without_epoch, address]).is_none());
    }
}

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
//! Those subscriptions also ping each Sentinel, because the primary is used only while the sidecar
//! is in [contact](super::contact) with enough of them.
//!
//! Source: <https://redis.io/docs/latest/develop/reference/sentinel-clients/>.

use std::{fmt, sync::Arc, time::Duration};

use futures::{FutureExt as _, StreamExt as _, future::join_all, stream::FuturesUnordered};
use parking_lot::Mutex;
use pawl_kit::clock::Clock;
use pawl_lock::backend::{CallOutcome, ErrorCategory, Finding, status_reasons};
use rand::RngExt as _;
use redis::{Cmd, RedisError, Value};
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout, timeout_at},
};
use tokio_util::sync::CancellationToken;

use super::{
    ChannelSubscription, CredentialsSource, RedisEndpoint, RedisSocket, ServerAddress, ServerKind,
    TlsSource,
    contact::{ContactPeriod, MIN_SENTINELS, SentinelContact},
    dial::connect,
};
use crate::redis::errors::RedisBackendError;

/// How long to wait for the other Sentinels once a majority has responded.
const GRACE_PERIOD: Duration = Duration::from_millis(200);
/// How long one Sentinel may take to respond. Also the average pause before resubscribing.
pub(super) const SENTINEL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long one Sentinel may take in the background, so that a slow one does not count as silent.
const SLOW_SENTINEL_TIMEOUT: Duration = Duration::from_secs(3);
/// How often each Sentinel is pinged.
const PING_INTERVAL: Duration = Duration::from_secs(1);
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
    epochs: Mutex<KnownEpochs>,
    /// `None` if the primary is used however many Sentinels are silent.
    contact: Option<Mutex<SentinelContact>>,
    clock: Clock,
}

/// What earlier look-ups have found.
#[derive(Default)]
struct KnownEpochs {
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

/// What the Sentinels have responded to one look-up.
struct LookupResponses {
    reports: Vec<PrimaryReport>,
    /// The error that is most useful to an administrator.
    best_error: Option<RedisBackendError>,
    /// The indexes of the Sentinels that sent a report or an error.
    responders: Vec<usize>,
}

/// The result of a look-up.
pub(super) struct FoundPrimary {
    pub(super) address: ServerAddress,
    /// Whether every Sentinel reported this address.
    pub(super) is_unanimous: bool,
    /// See [`SentinelClient::contact_period`].
    pub(super) contact_period: Option<ContactPeriod>,
}

impl SentinelClient {
    /// Creates a client for the Sentinels at `nodes`, which know the primary as `name`. With
    /// `requires_contact` and three or more of them, no primary is used while most are silent.
    pub fn new(
        name: String,
        nodes: Vec<ServerAddress>,
        tls: Option<&TlsSource>,
        credentials: &CredentialsSource,
        connect_timeout: Duration,
        requires_contact: bool,
    ) -> Self {
        let contact = (requires_contact && nodes.len() >= MIN_SENTINELS)
            .then(|| Mutex::new(SentinelContact::new(nodes.len())));
        let nodes = nodes.into_iter().map(|address| RedisEndpoint {
            address,
            database: 0,
            tls: tls.cloned(),
            credentials: credentials.clone(),
            connect_timeout,
            kind: ServerKind::Sentinel,
            is_read_only: false,
        });

        Self {
            name,
            nodes: nodes.collect(),
            epochs: Mutex::default(),
            contact,
            clock: Clock::system(),
        }
    }

    /// Returns the primary's name in the Sentinels' configuration.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the current period of contact. That is `None` while most Sentinels are silent, and
    /// always if no contact is required.
    pub(super) fn contact_period(&self) -> Option<ContactPeriod> {
        self.contact.as_ref()?.lock().period(self.clock.now())
    }

    /// Returns a warning if some Sentinels are silent, but not enough to stop locks.
    pub fn finding(&self) -> Option<Finding> {
        let is_settled = self.contact.as_ref()?.lock().is_settled(self.clock.now());
        let silence = self.describe_silence().filter(|_| is_settled)?;
        Some(Finding::warning(status_reasons::NODES_DOWN, silence))
    }

    /// Names the Sentinels that are silent, if there are any.
    fn describe_silence(&self) -> Option<String> {
        let contact = self.contact.as_ref()?.lock();
        let silent = contact.silent(self.clock.now());
        let names: Vec<_> = silent.map(|index| self.nodes[index].name()).collect();

        (!names.is_empty()).then(|| {
            format!(
                "{} of {} Sentinels are not responding ({}): locks stop while most of them are \
                 silent, because those could replace the primary unnoticed",
                names.len(),
                self.nodes.len(),
                names.join(", ")
            )
        })
    }

    /// Looks up the address of the current primary. Cancel safe.
    ///
    /// # Errors
    /// Fails if too few Sentinels respond, if none knows the primary's name, or if those that
    /// respond have missed a failover that was already seen.
    pub(super) async fn find_primary(&self) -> Result<FoundPrimary, RedisBackendError> {
        self.look_up(SENTINEL_TIMEOUT).await
    }

    /// Like [`Self::find_primary`], but waits for slow Sentinels if the contact depends on them.
    pub(super) async fn find_primary_in_background(
        &self,
    ) -> Result<FoundPrimary, RedisBackendError> {
        if self.contact.is_some() && self.contact_period().is_none() {
            return self.look_up(SLOW_SENTINEL_TIMEOUT).await;
        }
        self.find_primary().await
    }

    async fn look_up(&self, query_timeout: Duration) -> Result<FoundPrimary, RedisBackendError> {
        let sent_at = self.clock.now();
        let LookupResponses {
            reports,
            best_error,
            responders,
        } = self.query_all(query_timeout).await;

        let chosen = self
            .epochs
            .lock()
            .choose_primary(&reports, self.nodes.len(), Instant::now());
        let contact_period = match &self.contact {
            Some(contact) => {
                contact
                    .lock()
                    .record_lookup(&responders, sent_at, self.clock.now());
                let period = self.contact_period();
                Some(period.ok_or_else(|| self.silence_error(best_error.as_ref()))?)
            }
            None => None,
        };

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
            contact_period,
        })
    }

    async fn query_all(&self, query_timeout: Duration) -> LookupResponses {
        let nodes = self.nodes.iter().enumerate();
        let mut queries: FuturesUnordered<_> = nodes
            .map(|(index, node)| self.query(node, query_timeout).map(move |it| (index, it)))
            .collect();
        let mut give_up_at = Instant::now() + query_timeout + GRACE_PERIOD;
        let mut reports = Vec::new();
        let mut responders = Vec::new();
        let mut best_error = None;

        // A majority is not enough, because at first only one Sentinel knows of a failover.
        while let Ok(Some((index, result))) = timeout_at(give_up_at, queries.next()).await {
            if is_response(&result) {
                responders.push(index);
            }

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

        LookupResponses {
            reports,
            best_error,
            responders,
        }
    }

    fn silence_error(&self, cause: Option<&RedisBackendError>) -> RedisBackendError {
        let silence = self.describe_silence().unwrap_or_default();
        let cause = cause.map_or_default(|cause| format!("; {}", cause.message));
        let message = format!("{silence}{cause}");
        RedisBackendError::new(ErrorCategory::Connection, CallOutcome::NotApplied, message)
            .with_reason(status_reasons::QUORUM_LOST)
    }

    fn lookup_error(&self, problem: &str) -> RedisBackendError {
        RedisBackendError::new(
            ErrorCategory::Connection,
            CallOutcome::NotApplied,
            format!("cannot find the primary {}: {problem}", self.name),
        )
    }

    /// Queries one Sentinel, over a temporary connection.
    async fn query(
        &self,
        node: &RedisEndpoint,
        query_timeout: Duration,
    ) -> Result<PrimaryReport, RedisBackendError> {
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
        let responses = timeout(query_timeout, request).await.unwrap_or_else(|_| {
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
    /// each, and whenever else a look-up is due. Never returns.
    pub(super) async fn subscribe(&self, announced: &Arc<Notify>) {
        let notify = Arc::clone(announced);
        let subscription = ChannelSubscription {
            channel: FAILOVER_CHANNEL.to_owned(),
            notify: Arc::new(move |_| notify.notify_one()),
        };

        let indexes = 0..self.nodes.len();
        join_all(indexes.map(|index| self.stay_subscribed(index, &subscription, announced))).await;
    }

    async fn stay_subscribed(
        &self,
        index: usize,
        subscription: &ChannelSubscription,
        announced: &Notify,
    ) {
        loop {
            let closed = CancellationToken::new();
            let dial = Box::pin(connect(&self.nodes[index], Some(subscription), &closed));
            if let Some(Ok(connection)) = self.track_contact(index, dial, announced).await {
                // A failover may have been announced while there was no subscription.
                announced.notify_one();

                while timeout(PING_INTERVAL, closed.cancelled()).await.is_err() {
                    let response = self.track_contact(index, ping(&connection), announced);
                    if response.await.is_none() {
                        break;
                    }
                }
            }

            let pause = SENTINEL_TIMEOUT.mul_f64(rand::rng().random_range(0.5..1.5));
            sleep(pause).await;
        }
    }

    /// Runs a request to one Sentinel, and records its response. Returns `None` if there is none.
    async fn track_contact<T>(
        &self,
        index: usize,
        request: impl Future<Output = Result<T, RedisBackendError>>,
        lookup_due: &Notify,
    ) -> Option<Result<T, RedisBackendError>> {
        let sent_at = self.clock.now();
        let result = timeout(SLOW_SENTINEL_TIMEOUT, request).await;
        let response = result.ok().filter(is_response)?;

        if let Some(contact) = &self.contact
            && contact.lock().record_ping(index, sent_at, self.clock.now())
        {
            lookup_due.notify_one();
        }
        Some(response)
    }
}

impl fmt::Debug for SentinelClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Sentinels").field(&self.name).finish()
    }
}

/// Returns whether a Sentinel has responded at all, if only to refuse the login or the command.
fn is_response<T>(result: &Result<T, RedisBackendError>) -> bool {
    !matches!(result, Err(error) if error.category == ErrorCategory::Connection)
}

async fn ping(connection: &RedisSocket) -> Result<Value, RedisBackendError> {
    let response = connection.round_trip(Cmd::new().arg("PING")).await;
    response.map_err(|error| RedisBackendError::from_call(&error))
}

impl KnownEpochs {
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
        let mut epochs = KnownEpochs {
            last_epoch,
            older_since: None,
        };
        let start = Instant::now();
        epochs.choose_primary(reports, sentinel_count, start);
        epochs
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
        let mut epochs = KnownEpochs::default();
        let start = Instant::now();

        for now in [start, start + RESET_DELAY] {
            assert!(epochs.choose_primary(&leader, 3, now).is_some());
            assert!(epochs.choose_primary(&lagging, 3, now).is_none());
            assert!(epochs.choose_primary(&lagging[..1], 1, now).is_none());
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

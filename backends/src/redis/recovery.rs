//! The recovery pause: a server that may have forgotten a hold grants nothing until that hold has
//! expired (invariants: Mutual exclusion, Reported expiries are binding).
//!
//! Each scope has a *recovery record* on its server, `pawl:{<scope>|0}:r`. It names that server,
//! the longest ttl in recent use, the end of the pause, and the *epoch*, which changes whenever
//! holds may have been lost. `scripts/check_recovery.lua` has the format and the rules.
//!
//! * **A check** compares the record with the server, and with what this sidecar remembers. A
//!   connection cannot outlive its server, so one check before its first grant finds every restart
//!   and failover. The health check repeats it.
//! * **Every script that can grant reads the record** (`scripts/pause.lua`), and refuses unless it
//!   has the epoch of the connection's last check, and no pause. That finds a flush, and costs no
//!   round trip.
//! * **A ttl is noted in the record before it is used**, so a replica that has a hold also has its
//!   ttl. A sidecar whose holds the record has missed extends the pause.
//! * **Sentinels may fail over while a sidecar still renews at the former primary.** It notes each
//!   ttl as longer by that time, because no pause outlasts the longest noted ttl.
//! * **Renewals go on.** A hold that the server still has was never free for anybody else, unless a
//!   former primary goes on granting. For the same reason, it may serve further leases.
//! * **A sidecar without full access** begins no pause, and writes the record only to acquire.
//! * **In a Cluster**, each primary has a record: the one with the lowest number whose hash slot it
//!   serves. A resharding can make that a number without a record, which on a node that was once
//!   flushed looks like another flush. So such a node also gets *spare* records.
//!
//! Redis does not tell whether a restart or a failover has lost anything, so each of them pauses.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use parking_lot::Mutex;
use pawl_kit::clock::Clock;
use pawl_lock::{
    BackendError, Instant, Ttl,
    backend::{
        AcquireRequest, AcquireResponse, BusyReason, CallOutcome, ErrorCategory, Finding,
        status_reasons,
    },
};
use tokio::time::timeout;

use super::{
    RedisConfig,
    calls::{NO_PROPOSED_TOKEN, ScriptClient},
    cluster::ClusterMember,
    connection::{
        RedisConnection, RedisConnectionManager, RedisEndpoint, ScriptInvocation, SentinelClient,
        ServerAddress,
    },
    reply,
};
use crate::{Access, participant::pause_finding};
pub(super) use memory::RecoveryMemory;
use memory::{Epoch, EpochState};

mod memory;

/// How long a ttl may be used after a check has noted it. Health checks are more frequent.
const NOTE_LIFETIME: Duration = Duration::from_mins(1);

/// The minimum time between two checks in the background.
const MIN_WATCH_INTERVAL: Duration = Duration::from_millis(500);

/// When an acquire is retried that a script has refused, although the check has found no pause.
const UNEXPLAINED_RETRY_DELAY: Duration = Duration::from_millis(500);

/// How long the result of a check that has stored nothing serves further inspections.
const PEEK_LIFETIME: Duration = Duration::from_secs(1);

/// The number of the record on a server that is not part of a Cluster.
const STANDALONE_RECORD: u32 = 0;

/// Where the search for spare records ends. Only a node with a few dozen hash slots gets this far.
const SPARE_LIMIT: u32 = 4_096;

const UNIDENTIFIED_MESSAGE: &str = "the Redis server does not report its run_id, so a restart or \
                                    a failover cannot be detected: grant the user +info, or set \
                                    recoveryPause: Disabled in the policy";

const SINGLE_SLOT_MESSAGE: &str = "the Redis Cluster does not let a script read a key in another \
                                   hash slot (allow-cross-slot-keys), which the recovery pause \
                                   needs: set recoveryPause: Disabled in the policy";

/// Tells a caller that was refused why the pause is so long.
pub const RECOVERY_PAUSE_NOTE: &str =
    "on Redis, that takes at least the longest ttl in recent use, and at least lease.ttl";

/// Tells how a test avoids the pause. In a real outage, that would give keys a second holder.
pub const RECOVERY_PAUSE_TEST_ADVICE: &str = "for tests, set recoveryPause: Disabled in the \
                                              policy, or pass --set \
                                              backend.redis.recoveryPause=Disabled";

/// Keeps the recovery pause of one server. Does nothing if the policy has turned the pause off.
pub(super) struct RecoveryPause {
    is_enabled: bool,
    access: Access,
    /// The last check that has stored nothing.
    last_peek: Mutex<Option<Peek>>,
    scripts: Arc<ScriptClient>,
    memory: Arc<RecoveryMemory>,
    member: Option<ClusterMember>,
    sentinels: Option<Arc<SentinelClient>>,
    /// How the last check identified the server.
    known_server: Mutex<String>,
    clock: Clock,
}

/// What the last check on a connection has found.
pub(super) struct CheckedRecord {
    /// The record's Redis key.
    pub(super) name: String,
    epoch: Arc<Epoch>,
    /// The longest ttl that needs no other check to be noted, and until when.
    noted_ttl: Duration,
    noted_until: Instant,
    /// When the pause ends, unless another sidecar has extended it since.
    pause_end: Option<Instant>,
}

/// What a check has found that left the record as it was.
#[derive(Clone, Copy)]
struct Peek {
    at: Instant,
    pause_end: Option<Instant>,
    is_pending: bool,
    noted_ttl: Duration,
}

/// The reply of `scripts/check_recovery.lua`.
struct CheckReply {
    epoch: u64,
    pause_left: Duration,
    noted_ttl: Duration,
    longest_ttl: Duration,
    was_flushed: bool,
    is_pending: bool,
    server: String,
}

impl RecoveryPause {
    pub(super) fn new(
        config: &RedisConfig,
        endpoint: &RedisEndpoint,
        scripts: Arc<ScriptClient>,
        member: Option<ClusterMember>,
    ) -> Self {
        let memory = match &member {
            Some(member) => Arc::clone(&member.memory),
            None => Arc::new(RecoveryMemory::new(config.ttl)),
        };
        let sentinels = match &endpoint.address {
            ServerAddress::SentinelPrimary(sentinels) => Some(Arc::clone(sentinels)),
            ServerAddress::Tcp { .. } | ServerAddress::Unix(_) => None,
        };

        Self {
            is_enabled: config.recovery_pause,
            access: config.participant.access,
            last_peek: Mutex::default(),
            scripts,
            memory,
            member,
            sentinels,
            known_server: Mutex::default(),
            clock: Clock::system(),
        }
    }

    pub(super) fn set_policy_ttl(&self, ttl: Ttl) {
        self.memory.set_policy_ttl(ttl);
    }

    /// Implements [`pawl_lock::Backend::covered_ttl`].
    pub(super) fn covered_ttl(&self) -> Option<Duration> {
        let noted_ttl = self.last_peek.lock().map(|peek| peek.noted_ttl)?;
        Some(noted_ttl.saturating_sub(self.failover_lead()))
    }

    fn failover_lead(&self) -> Duration {
        (self.sentinels.as_deref()).map_or_default(SentinelClient::failover_lead)
    }

    /// Returns what the record must note for a ttl. Zero stands for none, and stays so.
    fn ttl_to_note(&self, ttl: Duration) -> Duration {
        if ttl.is_zero() {
            return ttl;
        }
        ttl.saturating_add(self.failover_lead())
    }

    /// Prepares a connection for a call with this ttl. That takes a check only if the connection is
    /// new, or if the record has not noted such a ttl recently.
    pub(super) async fn prepare(
        &self,
        connection: &RedisConnection,
        ttl: Duration,
    ) -> Result<(), BackendError> {
        let is_noted = |record: &Arc<CheckedRecord>| {
            self.ttl_to_note(ttl) <= record.noted_ttl && self.clock.now() < record.noted_until
        };
        if !self.is_enabled || connection.checked_record.load().iter().any(is_noted) {
            return Ok(());
        }

        // Boxed to keep this rare path out of every call's future.
        let checked = Box::pin(self.check(connection, ttl)).await;
        checked
            .map(drop)
            .map_err(|error| error.with_outcome(CallOutcome::NotApplied))
    }

    /// Completes the response to an acquire. A script refuses whenever the record is not as
    /// expected, so this finds out how long the pause lasts, or repeats the acquire if there is
    /// none.
    pub(super) async fn resolve(
        &self,
        connection: &RedisConnection,
        request: &AcquireRequest,
        mut response: AcquireResponse,
    ) -> Result<AcquireResponse, BackendError> {
        if is_paused(&response) {
            let resolved = Box::pin(self.resolve_refusal(connection, request, response)).await;
            // The refused call may have queued the attempt.
            response = resolved.map_err(|error| error.with_outcome(CallOutcome::Unknown))?;
        }

        // A queue entry can become a hold without another call.
        let may_hold = matches!(response, AcquireResponse::Granted(_))
            || (request.queue_entry.is_some() && !is_paused(&response));
        if may_hold {
            self.record_hold(connection, request.ttl.as_duration());
        }
        Ok(response)
    }

    async fn resolve_refusal(
        &self,
        connection: &RedisConnection,
        request: &AcquireRequest,
        refusal: AcquireResponse,
    ) -> Result<AcquireResponse, BackendError> {
        let ttl = request.ttl.as_duration();
        let pause_left = self.pause_left(connection, ttl).await?;

        let mut response = if pause_left.is_zero() {
            let repeated = self.scripts.acquire(connection, request, NO_PROPOSED_TOKEN);
            repeated.await?
        } else {
            refusal
        };

        if let AcquireResponse::Busy(busy) = &mut response
            && busy.reason == BusyReason::Recovering
        {
            busy.retry_in = Some(if pause_left.is_zero() {
                UNEXPLAINED_RETRY_DELAY
            } else {
                pause_left
            });
        }
        Ok(response)
    }

    /// Returns the rest of the pause, after a script has found that it must not grant. That takes a
    /// check unless the pause is known to go on.
    pub(super) async fn pause_left(
        &self,
        connection: &RedisConnection,
        ttl: Duration,
    ) -> Result<Duration, BackendError> {
        let known = connection.checked_record.load_full();
        let now = self.clock.now();
        let is_recent =
            |peek: &Peek| ttl.is_zero() && now.saturating_since(peek.at) < PEEK_LIFETIME;
        let peek = self.last_peek.lock().filter(is_recent);

        let pause_end = match (known.and_then(|record| record.pause_end), peek) {
            (Some(end), _) if end > now => Some(end),
            (_, Some(peek)) => peek.pause_end,
            _ => self.check(connection, ttl).await?,
        };

        Ok(pause_end.map_or_default(|end| end.saturating_since(self.clock.now())))
    }

    /// Returns whether the last check on a connection has found a pause that still lasts.
    pub(super) fn is_known_to_last(&self, connection: &RedisConnection) -> bool {
        let known = connection.checked_record.load_full();
        let peeked = self.last_peek.lock().and_then(|peek| peek.pause_end);
        known.and_then(|record| record.pause_end).max(peeked) > Some(self.clock.now())
    }

    /// Records that a call which has just completed may have granted or extended a hold.
    pub(super) fn record_hold(&self, connection: &RedisConnection, ttl: Duration) {
        if let Some(record) = &*connection.checked_record.load() {
            let end = self.clock.now().saturating_add(ttl);
            record.epoch.record_hold(end);
        }
    }

    /// Runs a check, and returns a finding if the server is in its pause or cannot keep one.
    pub(super) async fn finding(
        &self,
        connection: &RedisConnection,
    ) -> Result<Option<Finding>, BackendError> {
        match self.check(connection, Duration::ZERO).await {
            Ok(pause_end) => Ok(pause_end.map(|end| {
                let message = format!(
                    "the Redis server {} has just started, failed over or been flushed, and may \
                     have lost locks that have not expired yet",
                    connection.server_name()
                );
                let is_pending = self.last_peek.lock().is_some_and(|peek| peek.is_pending);
                pause_finding(end, is_pending, &message)
            })),
            Err(error) if error.category() == ErrorCategory::Unsafe => Ok(Some(Finding::fatal(
                error.reason().unwrap_or(status_reasons::AUTH_FAILED),
                error.to_string(),
            ))),
            Err(error) => Err(error),
        }
    }

    /// Runs a check while this sidecar has holds that the record may have lost: on each new
    /// connection, and regularly if they outlast the shortest pause, because a flush breaks no
    /// connection. Never returns.
    pub(super) async fn watch(&self, manager: &RedisConnectionManager) {
        loop {
            let connection = manager.wait_until_connected().await;
            while connection.is_in_use() {
                let policy_ttl = self.memory.policy_ttl();
                let is_checked = connection.checked_record.load().is_some();
                let covered = if is_checked {
                    policy_ttl
                } else {
                    Duration::ZERO
                };

                if self.memory.holds_left(self.clock.now()) > covered {
                    tokio::select! {
                        () = connection.out_of_use() => {}
                        _ = self.check(&connection, Duration::ZERO) => {}
                    }
                }

                let interval = (policy_ttl / 3).max(MIN_WATCH_INTERVAL);
                drop(timeout(interval, connection.out_of_use()).await);
            }
        }
    }

    /// Checks the server's record, notes `ttl` in it, and returns the end of the pause, if any.
    ///
    /// # Errors
    /// Fails with [`ErrorCategory::Unsafe`] if the server does not identify itself, or its scripts
    /// cannot read the record.
    pub(super) async fn check(
        &self,
        connection: &RedisConnection,
        ttl: Duration,
    ) -> Result<Option<Instant>, BackendError> {
        if !self.is_enabled {
            return Ok(None);
        }
        let Some(member) = &self.member else {
            return self
                .check_record(connection, STANDALONE_RECORD, &[], ttl)
                .await;
        };

        // A record is out of reach while its hash slot is migrating.
        let numbers = member.record_numbers(&self.scripts, connection).await?;
        let low_numbers: Vec<u32> = numbers.clone().take_while(|it| *it < SPARE_LIMIT).collect();
        for number in numbers {
            let mut others = low_numbers.clone();
            others.retain(|other| *other != number);

            match self.check_record(connection, number, &others, ttl).await {
                Err(error) if member.is_redirect(&error) => {}
                checked => return checked,
            }
        }
        Err(member.lost_slots_error())
    }

    /// Checks one record. In a Cluster, `others` are the numbers that would take its place.
    async fn check_record(
        &self,
        connection: &RedisConnection,
        number: u32,
        others: &[u32],
        ttl: Duration,
    ) -> Result<Option<Instant>, BackendError> {
        let started_at = self.clock.now();
        let known = self.memory.recall(number, started_at);

        let mut script = self.invocation(number, ttl, known, started_at);
        if self.member.is_some() {
            script.arg(&*self.known_server.lock());
        }
        for other in others {
            script.arg(self.scripts.recovery_record(*other));
        }
        let checked = reply::decode(&connection.invoke(&script).await?, CheckReply::parse)??;

        let now = self.clock.now();
        let pause_end =
            (!checked.pause_left.is_zero()).then(|| now.saturating_add(checked.pause_left));
        if checked.is_pending || self.only_reads(ttl) {
            *self.last_peek.lock() = Some(Peek {
                at: now,
                pause_end,
                is_pending: checked.is_pending,
                noted_ttl: checked.noted_ttl,
            });
            return Ok(pause_end);
        }

        let record = CheckedRecord {
            name: self.scripts.recovery_record(number),
            epoch: self
                .memory
                .remember(number, checked.epoch, checked.longest_ttl, now),
            noted_ttl: checked.noted_ttl,
            noted_until: started_at.saturating_add(NOTE_LIFETIME),
            pause_end,
        };
        let previous = connection.checked_record.swap(Some(Arc::new(record)));
        self.known_server.lock().clone_from(&checked.server);

        let is_new_epoch = previous.is_none_or(|it| it.epoch_id() != checked.epoch);
        if checked.was_flushed && is_new_epoch && self.access == Access::Full {
            self.create_spares(connection, others, &checked).await;
        }
        Ok(pause_end)
    }

    /// Creates the records that would take the place of the one that was just checked. A failure
    /// costs at most one needless pause.
    async fn create_spares(
        &self,
        connection: &RedisConnection,
        numbers: &[u32],
        checked: &CheckReply,
    ) {
        // During a pause, a spare must not be told that the node has lost nothing.
        let is_paused = !checked.pause_left.is_zero();
        let known_server = if is_paused { "" } else { &checked.server };

        let checks = numbers.iter().copied().map(|number| async move {
            let mut script = self.invocation(number, Duration::ZERO, None, self.clock.now());
            drop(connection.invoke(script.arg(known_server)).await);
        });
        join_all(checks).await;
    }

    /// Returns whether a check for this ttl leaves the record as it is.
    fn only_reads(&self, ttl: Duration) -> bool {
        match self.access {
            Access::Full => false,
            Access::Guest => ttl.is_zero(),
            Access::ReadOnly => true,
        }
    }

    /// Starts the invocation of a check, up to the arguments that only a Cluster has.
    fn invocation(
        &self,
        number: u32,
        ttl: Duration,
        known: Option<(u64, EpochState)>,
        now: Instant,
    ) -> ScriptInvocation {
        let (known_epoch, known) = known.unwrap_or_default();
        let holds_left = known.holds_end.saturating_since(now);

        let mut script = self.scripts.recovery_invocation(number);
        script.arg(match self.access {
            Access::Full => "full",
            _ if self.only_reads(ttl) => "reader",
            Access::Guest | Access::ReadOnly => "guest",
        });
        for ttl in [self.memory.policy_ttl(), ttl] {
            script.arg(self.ttl_to_note(ttl).as_millis());
        }
        script.arg(NOTE_LIFETIME.as_millis());
        script.arg(known_epoch);
        for duration in [known.longest_ttl, holds_left] {
            script.arg(duration.as_millis());
        }
        script
    }
}

impl CheckedRecord {
    /// Returns the epoch that scripts must find in the record.
    pub(super) fn epoch_id(&self) -> u64 {
        self.epoch.id
    }
}

impl CheckReply {
    /// Parses a reply. It is an error if the server cannot keep a pause.
    fn parse(text: &str) -> Option<Result<Self, BackendError>> {
        let refusal = |reason, message: &'static str| {
            let error = BackendError::not_applied(ErrorCategory::Unsafe, message);
            Some(Err(error.with_reason(reason)))
        };
        match text {
            "unidentified" => return refusal(status_reasons::AUTH_FAILED, UNIDENTIFIED_MESSAGE),
            "single-slot" => {
                return refusal(status_reasons::VERSION_UNSUPPORTED, SINGLE_SLOT_MESSAGE);
            }
            _ => {}
        }

        let [
            epoch,
            pause_left,
            noted_ttl,
            longest_ttl,
            flushes,
            is_pending,
            server,
        ] = reply::split_fields(text);
        Some(Ok(Self {
            epoch: epoch.parse().ok()?,
            pause_left: reply::parse_millis(pause_left)?,
            noted_ttl: reply::parse_millis(noted_ttl)?,
            longest_ttl: reply::parse_millis(longest_ttl)?,
            was_flushed: flushes != "0",
            is_pending: is_pending == "1",
            server: server.to_owned(),
        }))
    }
}

fn is_paused(response: &AcquireResponse) -> bool {
    matches!(response, AcquireResponse::Busy(busy) if busy.reason == BusyReason::Recovering)
}

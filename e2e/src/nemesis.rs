//! A fault-injection test: simulated applications use locks in all supported ways, while sidecars
//! and servers are killed, paused and disconnected.
//!
//! * [`plan`]: the faults of a round, generated from a seed.
//! * `worker`, `operation`: the simulated application and its lock operations.
//! * [`cron`]: a job that runs under `pawl run` beside the workers.
//! * [`steady`]: the same workers with a light, regular load, for tests that bring their own fault.
//! * `harness`: the servers, the sidecars and the proxies between them.
//! * `inject`, `failover`, `caller_faults`, `overload`: the injection of faults.
//! * `round`: the clock, the protected resources and the [`history`] of one round.
//!
//! Each key protects a *resource*: a counter that a holder reads, and writes back incremented after
//! a pause. Two concurrent holders therefore lose an update, unless the resource checks fencing
//! tokens.

use std::{collections::BTreeMap, fmt, time::Duration};

use hyper::{Method, StatusCode};
use pawl_fixtures::evidence::Evidence;
use rand::{SeedableRng as _, rngs::StdRng};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{
    history::{
        self, HistoryEvent, HistoryStats, NO_LEASE,
        checker::{
            GuaranteeLevel, Violation, count_free_try_locks, count_permit_waits,
            find_unused_permits, find_violations, may_be_delayed, may_lose_marks,
        },
    },
    http::HttpConnection,
    server::packets::PacketFilter,
    sidecar::SidecarProcess,
};
use cron::CronJob;
use harness::NemesisHarness;
use operation::{MAX_HOLD, WorkerRole};
use plan::{BackendSetup, NO_SIDECAR, RoundPlan, SIDECAR_COUNT};
use round::RoundContext;
use worker::Worker;

mod caller_faults;
pub mod cron;
mod failover;
mod harness;
mod inject;
mod on_call;
mod operation;
mod overload;
pub mod plan;
mod round;
pub mod steady;
#[cfg(test)]
mod tests;
mod worker;

/// The fault-free time at the start of a round. It is long enough to test that try-locks on a free
/// key are granted, and that free permits are used.
const WARM_UP: Duration = Duration::from_secs(4);
/// The time between two occurrences of the cron job.
const CRON_INTERVAL: Duration = Duration::from_millis(2_500);
/// Minimum number of try-locks on free keys for a round to be meaningful.
const MIN_FREE_TRY_LOCKS: usize = 2;
/// How often a round is repeated if it has tested too little.
const MAX_REPETITIONS: usize = 2;
/// Maximum number of violations of one kind that a report prints.
const MAX_VIOLATIONS_PER_KIND: usize = 12;
/// The roles of the workers at each sidecar. The two pollers use the same key.
const WORKER_ROLES: [[WorkerRole; 9]; SIDECAR_COUNT] = {
    use WorkerRole::{Contender, JobRunner, LongHolder, PermitUser, Poller};
    [
        [
            Contender, Contender, Contender, Contender, LongHolder, Poller, JobRunner, PermitUser,
            PermitUser,
        ],
        [
            Contender, Contender, Contender, Contender, LongHolder, Poller, JobRunner, PermitUser,
            PermitUser,
        ],
        [
            Contender, Contender, Contender, Contender, Contender, LongHolder, JobRunner,
            PermitUser, PermitUser,
        ],
    ]
};

/// Runs consecutive rounds of faults against one set of servers and sidecars.
///
/// If a panic drops it, it keeps the [`Evidence`]: the logs, and the histories of all rounds.
pub struct Nemesis {
    harness: NemesisHarness,
    rounds: u32,
    _evidence: Evidence,
}

/// The results of a round.
#[derive(Debug)]
pub struct RoundReport {
    /// The plan that the round executed.
    pub plan: RoundPlan,
    /// Counts of the operations and faults in the round's history.
    pub stats: HistoryStats,
    /// The number of try-locks on a free key with no recent fault. These must be granted.
    pub free_try_locks: usize,
    /// The number of requests that were checked for a permit that stayed unused.
    pub permit_waits: usize,
    /// The number of successful runs of the cron job.
    pub cron_runs: usize,
    /// How long the round took.
    pub duration: Duration,
    /// The violations that the checker found. The round has failed if there are any.
    pub violations: Vec<Violation>,
}

impl Nemesis {
    /// Starts the servers and sidecars. If `packets` is `None`, the faults that would drop packets
    /// delay data instead.
    ///
    /// # Panics
    /// If a process does not start.
    pub async fn start(backend: BackendSetup, packets: Option<PacketFilter>) -> Self {
        let evidence = Evidence::collect(backend.name());
        Self {
            harness: NemesisHarness::start(backend, packets).await,
            rounds: 0,
            _evidence: evidence,
        }
    }

    /// Turns off the recovery pause of a Redis backend, to show that a round then fails.
    pub fn disable_recovery_pause(&mut self) {
        for pod in &mut self.harness.pods {
            pod.disable_recovery_pause(self.harness.backend);
        }
    }

    /// Runs one round on fresh keys, and checks its history.
    ///
    /// `fencing_enabled` sets whether the protected resources reject writes with stale tokens.
    ///
    /// # Panics
    /// If a server or sidecar does not restart.
    pub async fn run_round(&mut self, plan: RoundPlan, fencing_enabled: bool) -> RoundReport {
        let context = RoundContext::new(fencing_enabled);
        self.rounds += 1;
        let name = format!("round-{}-seed-{}-{:?}", self.rounds, plan.seed, plan.level);
        let _history = context.history_writer(&name);

        let stop = watch::Sender::new(false);
        let mut workers = self.spawn_workers(&plan, &context, &stop);
        workers.spawn(context.clone().record_stalls(stop.subscribe()));

        let mut cron_task = JoinSet::new();
        cron_task.spawn(self.cron_job().run(stop.subscribe()));

        sleep(WARM_UP).await;
        self.harness.inject_faults(&plan, &context).await;

        stop.send_replace(true);
        let cron = cron_task.join_all().await.remove(0);
        while workers.join_next().await.is_some() {}
        self.acquire_all_keys(&context).await;

        let history = context.history();
        let backend = self.harness.backend;

        let mut violations = find_violations(&history, plan.level);
        if plan.level == GuaranteeLevel::Exclusion {
            violations.extend(find_unused_permits(&history, backend.max_permit_gap()));
            let time = |instant| context.time_of(instant);
            violations.extend(cron.violations(
                |from, to| may_lose_marks(&history, time(from), time(to)),
                |from, to| may_be_delayed(&history, time(from), time(to)),
            ));
        }

        RoundReport {
            stats: history::count_events(&history),
            violations,
            cron_runs: cron.marked_runs(),
            free_try_locks: count_free_try_locks(&history),
            permit_waits: count_permit_waits(&history),
            duration: Duration::from_micros(context.now()),
            plan,
        }
    }

    fn cron_job(&self) -> CronJob {
        let sidecars = self.harness.pods.iter().map(|pod| &pod.sidecar);
        CronJob {
            urls: sidecars.map(SidecarProcess::url).collect(),
            policy: operation::PLAIN_POLICY,
            key: format!("{}/cron", self.rounds),
            interval: CRON_INTERVAL,
        }
    }

    fn spawn_workers(
        &self,
        plan: &RoundPlan,
        context: &RoundContext,
        stop: &watch::Sender<bool>,
    ) -> JoinSet<()> {
        let mut workers = JoinSet::new();
        let assignments = (0..SIDECAR_COUNT)
            .flat_map(|sidecar| WORKER_ROLES[sidecar].map(|role| (sidecar, role)));
        for (number, (sidecar, role)) in (0..).zip(assignments) {
            let worker = Worker {
                number,
                sidecar,
                address: self.harness.pods[sidecar].sidecar.api,
                neighbour: self.harness.pods[(sidecar + 1) % SIDECAR_COUNT].sidecar.api,
                context: context.clone(),
                stop: stop.subscribe(),
                leaked: Vec::new(),
            };
            let rng = StdRng::seed_from_u64(plan.seed ^ u64::from(number + 1) << 32);
            workers.spawn(worker.run(role, self.harness.backend, self.rounds, rng));
        }
        workers
    }

    /// Checks that every sidecar can acquire every key after the faults, and records the keys that
    /// are stuck. One sidecar would not do: it may serve a key from a hold that it already has, or
    /// be the only one that still finds the key's server.
    ///
    /// The timeout leaves time for leaked leases to expire, for a recovery pause to end, and for
    /// restarted Redlock nodes to count towards the quorum again.
    async fn acquire_all_keys(&self, context: &RoundContext) {
        let max_wait = MAX_HOLD + self.harness.backend.max_ttl() + Duration::from_secs(3);

        let addresses: [_; SIDECAR_COUNT] =
            std::array::from_fn(|sidecar| self.harness.pods[sidecar].sidecar.api);

        let mut acquires = JoinSet::new();
        for (index, key) in context.keys().into_iter().enumerate() {
            acquires.spawn(async move {
                for turn in 0..SIDECAR_COUNT {
                    let sidecar = (index + turn) % SIDECAR_COUNT;
                    acquire_with_retries(addresses[sidecar], &key, max_wait)
                        .await
                        .map_err(|error| (key.clone(), format!("sidecar {sidecar}: {error}")))?;
                }
                Ok::<(), (String, String)>(())
            });
        }

        while let Some(result) = acquires.join_next().await {
            if let Err((key, last_error)) = result.expect("the acquire task does not panic") {
                context.record(
                    NO_SIDECAR,
                    NO_LEASE,
                    HistoryEvent::Stuck { key, last_error },
                );
            }
        }
    }
}

/// Acquires and releases a key, retrying until `max_wait` has passed. Returns the last error if no
/// attempt succeeds.
async fn acquire_with_retries(
    address: std::net::SocketAddr,
    key: &str,
    max_wait: Duration,
) -> Result<(), String> {
    // Contenders' keys have the form `round/policy/name`. All other keys use the plain policy.
    let policy = key
        .split('/')
        .nth(1)
        .filter(|name| *name == operation::IDLE_POLICY)
        .unwrap_or(operation::PLAIN_POLICY);

    let mut last_error = "no response".to_owned();
    let retry_loop = async {
        loop {
            let attempt = async {
                let mut connection = HttpConnection::open(address).await?;
                let path = format!("/v1/locks/{policy}/{key}");
                let (status, response) = connection
                    .send(Method::POST, &path, r#"{"wait":"2s"}"#)
                    .await?;
                if status == StatusCode::OK {
                    let lease =
                        crate::http::GrantedLease::parse(&response).ok_or("the grant has no id")?;
                    connection.release(&lease.id).await?;
                    return Ok(());
                }
                Err::<(), crate::http::HttpError>(String::from_utf8_lossy(&response).into())
            };

            match attempt.await {
                Ok(()) => return,
                Err(error) => last_error = error.to_string(),
            }
            sleep(Duration::from_millis(100)).await;
        }
    };

    let is_acquired = timeout(max_wait, retry_loop).await.is_ok();
    if is_acquired { Ok(()) } else { Err(last_error) }
}

/// Runs a round, and repeats it at most twice if it was not [meaningful], which can happen on a
/// busy machine. A round with a violation is never repeated. Returns the last report.
///
/// [meaningful]: RoundReport::is_meaningful
pub async fn repeat_until_meaningful(
    mut run_round: impl AsyncFnMut() -> RoundReport,
) -> RoundReport {
    let mut report = run_round().await;
    for _ in 0..MAX_REPETITIONS {
        if report.is_meaningful() || !report.violations.is_empty() {
            break;
        }
        report = run_round().await;
    }
    report
}

impl RoundReport {
    /// Returns whether the round tested enough for a pass to mean something.
    ///
    /// At least one acquire must have been granted, and at least one must have failed because of a
    /// fault. A [lossy](RoundPlan::lossy) round is short, and for it a lost lease is enough too. In
    /// other rounds, a resource must also have rejected a late write, and there must have been
    /// enough grants, writes, try-locks on free keys, waits for permits and runs of the cron job.
    pub fn is_meaningful(&self) -> bool {
        let HistoryStats {
            granted,
            failed,
            lost,
            applied_writes,
            rejected_writes,
            ..
        } = self.stats;

        let is_lossy = self.plan.level < GuaranteeLevel::Exclusion;
        let did_enough_work = granted > 50
            && applied_writes > 50
            && self.free_try_locks >= MIN_FREE_TRY_LOCKS
            && self.permit_waits > 0
            && self.cron_runs > 0;

        let has_effect = failed > 0 || is_lossy && lost > 0;
        has_effect && granted > 0 && (is_lossy || rejected_writes > 0 && did_enough_work)
    }
}

impl fmt::Display for RoundReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            plan,
            stats,
            free_try_locks,
            permit_waits,
            cron_runs,
            duration,
            violations,
        } = self;

        writeln!(
            f,
            "seed {} ({:?}), {} s: {stats:?}, {free_try_locks} tries on free keys, \
             {permit_waits} waits for permits, {cron_runs} cron runs",
            plan.seed,
            plan.level,
            duration.as_secs()
        )?;
        writeln!(f, "  faults: {:?}", plan.faults)?;

        let mut by_kind: BTreeMap<&str, Vec<&Violation>> = BTreeMap::new();
        for violation in violations {
            by_kind.entry(violation.kind()).or_default().push(violation);
        }

        for (kind, of_kind) in by_kind {
            writeln!(f, "  {kind}: {}", of_kind.len())?;
            for violation in of_kind.iter().take(MAX_VIOLATIONS_PER_KIND) {
                writeln!(f, "    {violation}")?;
            }
        }

        Ok(())
    }
}

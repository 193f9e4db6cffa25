//! Promotes a standby and shuts off its primary, after random faults and under contention.
//!
//! `make nemesis BACKEND=promotion SEED=7 SECONDS=0` repeats one round.

use std::time::Duration;

use pawl_backends::postgres::{SchemaName, schema_sql};
use pawl_e2e::{
    harness::wait_for,
    history::{HistoryEvent, checker::Violation, count_events},
    nemesis::steady::{LEADER_KEY, SteadyWorkload},
    server::{
        clock::ShiftedClock,
        postgres::{PostgresOptions, PostgresServer, multi_host_url},
        proxy::{ProxyFault, TcpProxy},
    },
    sidecar::SidecarProcess,
};
use pawl_fixtures::evidence::Evidence;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use rustix::process::Signal;
use serde_json::json;
use tokio::time::{Instant, sleep, sleep_until};

use crate::{
    postgres::fixture::{MODES, declare_lossless, spec},
    scenarios::maintenance::{grants, violations_except_losses, wait_for_grants},
};

/// This many consecutive seeds cover each kind of round.
pub(super) const ROUND_COUNT: u64 = 9;

const SIDECAR_COUNT: usize = 4;
const KEYS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];
const TTL: Duration = Duration::from_secs(2);
const FAULT_INTERVAL: Duration = Duration::from_millis(300);
const PAUSE_TIMEOUT: Duration = Duration::from_secs(90);

/// What becomes of the recovery pause.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RecoveryPause {
    /// The schema is declared lossless.
    Skipped,
    /// It ends by itself.
    Whole,
    /// An administrator ends it this long after the shut-off. The docs require `lease.maxTtl`.
    EndedAfter(Duration),
}

#[derive(Clone, Copy, Debug)]
struct PromotionPlan {
    /// The policy's `lease.ttl` and `lease.maxTtl`.
    ttl: Duration,
    pause: RecoveryPause,
    /// How long the replication stalls before the shut-off. On a lossless schema, so do commits.
    lag: Duration,
    /// How far the standby's clock is ahead.
    clock_offset_secs: i64,
    is_shutdown_clean: bool,
    /// Whether some sidecars keep using the former primary for a while after the promotion. There
    /// is no lag then, so that the new primary has the holds that move to it.
    is_shut_off_late: bool,
}

impl PromotionPlan {
    fn random(seed: u64, rng: &mut StdRng) -> Self {
        let offset = rng.random_range(1..=8);
        let (pause, max_lag, clock_offset_secs) = match seed % ROUND_COUNT {
            0..3 => (RecoveryPause::Skipped, TTL / 2, 0),
            3..6 => (RecoveryPause::EndedAfter(TTL), TTL * 2, -offset),
            6..8 => (RecoveryPause::EndedAfter(TTL), TTL * 2, offset),
            _ => (RecoveryPause::Whole, TTL * 2, -offset),
        };

        Self {
            ttl: TTL,
            pause,
            lag: max_lag.mul_f64(rng.random()),
            clock_offset_secs,
            is_shutdown_clean: rng.random_bool(0.3),
            is_shut_off_late: matches!(seed % ROUND_COUNT, 4 | 8),
        }
    }
}

/// A primary, its standby, and sidecars in both modes.
struct PromotionHarness {
    plan: PromotionPlan,
    sidecars: Vec<SidecarProcess>,
    /// The link from each sidecar to the primary.
    proxies: Vec<TcpProxy>,
    primary: PostgresServer,
    standby: PostgresServer,
    _clock: ShiftedClock,
}

impl PromotionHarness {
    async fn start(plan: PromotionPlan) -> Self {
        let primary = PostgresServer::start(PostgresOptions::default());
        primary.sql(&schema_sql(&SchemaName::default()));

        let clock = ShiftedClock::new();
        clock.set_offset(plan.clock_offset_secs);
        let standby = primary.start_standby_with_clock(&clock);
        if plan.pause == RecoveryPause::Skipped {
            primary.require_synchronous_standby();
            declare_lossless(&primary);
        }

        let ttl = format!("{}ms", plan.ttl.as_millis());
        let mut sidecars = Vec::new();
        let mut proxies = Vec::new();
        for mode in MODES.into_iter().cycle().take(SIDECAR_COUNT) {
            let proxy = TcpProxy::start(primary.port()).await;
            let mut spec = spec(&multi_host_url([proxy.port(), standby.port()]), mode);
            spec["purpose"] = json!("Correctness");
            spec["lease"] = json!({"ttl": ttl, "maxTtl": ttl});

            let identity = format!("pod-{}", sidecars.len());
            sidecars.push(SidecarProcess::start_with_identity(&identity, &spec).await);
            proxies.push(proxy);
        }

        Self {
            plan,
            sidecars,
            proxies,
            primary,
            standby,
            _clock: clock,
        }
    }

    /// Promotes the standby while the primary runs, and moves the leader's sidecar to it. The other
    /// sidecars keep contending at the former primary.
    async fn split(&self, leaders: &SteadyWorkload) {
        let history = leaders.history();
        let leader = grants(&history, LEADER_KEY).last().unwrap().sidecar;

        self.standby.promote();
        self.proxies[leader].close_connections();
        sleep(self.plan.ttl * 3).await;
    }

    /// Shuts off the primary, and promotes the standby unless [`Self::split`] has. Returns when the
    /// pause is over.
    async fn fail_over(&self) {
        if self.plan.is_shutdown_clean {
            self.primary.stop();
        } else {
            self.primary.crash();
        }
        let shut_off_at = Instant::now();

        if !self.plan.is_shut_off_late {
            self.standby.promote();
        }
        wait_for("a sidecar to start the next epoch")
            .until(async || {
                self.standby
                    .select_number("SELECT count(*) FROM pawl.canaries")
                    == 1
            })
            .await;

        let is_paused = || {
            self.standby
                .sql("SELECT paused_until > now() FROM pawl.epochs")
                == ["t"]
        };
        match self.plan.pause {
            RecoveryPause::Skipped => assert!(!is_paused()),
            RecoveryPause::Whole => {
                wait_for("the end of the pause")
                    .every(Duration::from_secs(1))
                    .within(PAUSE_TIMEOUT)
                    .until(async || !is_paused())
                    .await;
            }
            RecoveryPause::EndedAfter(delay) => {
                sleep_until(shut_off_at + delay).await;
                self.standby.end_recovery_pause();
            }
        }
    }
}

/// Cuts the connections of random sidecars for `duration`, and drops some of their responses.
async fn inject_faults(proxies: &[&TcpProxy], duration: Duration, rng: &mut StdRng) {
    const FAULTS: [ProxyFault; 2] = [ProxyFault::DropResponses, ProxyFault::CloseOnResponse];

    let end = Instant::now() + duration;
    for _ in 0..duration.as_millis() / FAULT_INTERVAL.as_millis() {
        let proxy = proxies.choose(rng).unwrap();
        proxy.set_fault(*FAULTS.choose(rng).unwrap());
        let length = FAULT_INTERVAL.mul_f64(rng.random());
        sleep(length).await;

        // As in TCP, no later response may follow one that was dropped.
        proxy.set_fault(ProxyFault::StallExisting);
        proxy.set_fault(ProxyFault::None);
        proxy.close_connections();
        sleep(FAULT_INTERVAL.saturating_sub(length)).await;
    }
    sleep_until(end).await;
}

/// Runs one round on new servers, and panics if it breaks a guarantee.
pub(super) async fn run_round(seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let plan = PromotionPlan::random(seed, &mut rng);
    eprintln!("promotion: seed {seed}: {plan:?}");

    let _evidence = Evidence::collect(&format!("promotion-{seed}"));
    let harness = PromotionHarness::start(plan).await;
    let workload = SteadyWorkload::start_random(&harness.sidecars, &KEYS, TTL, &mut rng);
    wait_for_grants(&workload, &KEYS, 0).await;

    // One sidecar gets no responses from shortly before the replication stalls. The standby may
    // thus have grants that this sidecar does not know of.
    let mut proxies: Vec<_> = harness.proxies.iter().collect();
    let isolated = proxies.remove(rng.random_range(0..SIDECAR_COUNT));
    inject_faults(&proxies, TTL * 2, &mut rng).await;
    isolated.set_fault(ProxyFault::DropResponses);
    inject_faults(&proxies, FAULT_INTERVAL * 2, &mut rng).await;

    // Few of the random leases are long enough to move and then outlast a ttl, but a leader's is.
    let mut leaders = None;
    if plan.is_shut_off_late {
        let leaders = leaders.insert(SteadyWorkload::start(&harness.sidecars));
        wait_for_grants(leaders, &[LEADER_KEY], 0).await;
        harness.split(leaders).await;
    } else {
        harness.standby.stop_replication();
        inject_faults(&proxies, plan.lag, &mut rng).await;
    }
    harness.fail_over().await;

    let resumed_at = workload.now();
    wait_for_grants(&workload, &KEYS, resumed_at).await;
    sleep(TTL).await;

    let history = workload.finish();
    let later_grants = history
        .iter()
        .filter(|it| it.at > resumed_at && matches!(it.event, HistoryEvent::Granted { .. }))
        .count();
    let stats = count_events(&history);
    eprintln!(
        "promotion: seed {seed}: {} grants, {later_grants} after the promotion, {} leases lost",
        stats.granted, stats.lost
    );

    assert_eq!(violations_except_losses(&history), [], "seed {seed}");
    if let Some(history) = leaders.map(SteadyWorkload::finish) {
        assert_eq!(violations_except_losses(&history), [], "seed {seed}");
    }
}

/// The control: the standby misses the grant of a leader, whose sidecar is then frozen. Its caller
/// relies on the last renewal, so only the pause keeps the next leader from starting.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "waits for the default ttl"]
async fn a_pause_that_is_ended_at_once_gives_two_holders() {
    let ttl = Duration::from_secs(10);
    for (delay, expects_overlap) in [(Duration::ZERO, true), (ttl, false)] {
        let _evidence = Evidence::collect("ended-pause");
        let harness = PromotionHarness::start(PromotionPlan {
            ttl,
            pause: RecoveryPause::EndedAfter(delay),
            lag: Duration::ZERO,
            clock_offset_secs: 0,
            is_shutdown_clean: false,
            is_shut_off_late: false,
        })
        .await;
        harness.standby.stop_replication();

        let workload = SteadyWorkload::start(&harness.sidecars);
        wait_for_grants(&workload, &[LEADER_KEY], 0).await;
        let history = workload.history();
        let first_grant = grants(&history, LEADER_KEY).next().unwrap();
        let leader = &harness.sidecars[first_grant.sidecar];

        leader.signal(Signal::STOP);
        harness.fail_over().await;
        wait_for_grants(&workload, &[LEADER_KEY], first_grant.at).await;
        leader.signal(Signal::CONT);

        let violations = violations_except_losses(&workload.finish());
        let has_overlap = violations
            .iter()
            .any(|it| matches!(it, Violation::OverlappingLeases { key, .. } if key == LEADER_KEY));
        assert_eq!(has_overlap, expects_overlap, "{delay:?}: {violations:?}");
    }
}

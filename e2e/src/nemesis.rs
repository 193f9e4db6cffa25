//! A fault-injection test: simulated applications use locks in all supported ways, while sidecars
//! and servers are killed, paused and disconnected.
//!
//! * [`plan`]: the faults of a round, generated from a seed.
//! * `worker`, `operation`: the simulated application and its lock operations.
//! * `harness`: the servers, the sidecars and the proxies between them.
//! * `inject`, `failover`, `caller_faults`: the injection of faults.
//! * `round`: the clock, the protected resources and the [`history`] of one round.
//!
//! Each key protects a counter, which a holder reads, and writes back incremented after a pause.
//! Two concurrent holders therefore lose an update, unless the resource checks fencing tokens.

use std::{collections::BTreeMap, fmt, fs, path::Path, time::Duration};

use hyper::{Method, StatusCode};
use rand::{SeedableRng as _, rngs::StdRng};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{
    history::{
        self, Entry, Tally, What,
        judge::{Level, Violation, free_tries, judge},
    },
    http::Connection,
    server::packets::Packets,
};
use bed::Bed;
use plan::{Backend, Plan, SIDECARS};
use stage::Stage;
use turn::{MAX_HOLD, Role};
use worker::Worker;

mod bed;
mod callers;
mod failover;
pub mod plan;
mod stage;
mod strike;
mod turn;
mod worker;

/// The fault-free time at the start of a round. It is long enough to test that try-locks on a free
/// key are granted.
const QUIET: Duration = Duration::from_secs(4);
/// Minimum number of try-locks on free keys for a round to be meaningful.
const FREE_TRIES: usize = 2;
/// Maximum number of violations of one kind that a report prints.
const SHOWN: usize = 12;
/// The roles of the workers at each sidecar. The two pollers use the same key.
const ROLES: [[Role; 6]; SIDECARS] = {
    use Role::{Keeper, Poller, Rival};
    [
        [Rival, Rival, Rival, Rival, Keeper, Poller],
        [Rival, Rival, Rival, Rival, Keeper, Poller],
        [Rival, Rival, Rival, Rival, Rival, Keeper],
    ]
};

/// Runs consecutive rounds of faults against one set of servers and sidecars.
pub struct Nemesis {
    bed: Bed,
    rounds: u32,
}

/// The results of a round.
#[derive(Debug)]
pub struct Report {
    /// The plan that the round executed.
    pub plan: Plan,
    /// Counts of the operations and faults in the round's history.
    pub tally: Tally,
    /// The number of try-locks on a free key with no recent fault. These must be granted.
    pub free_tries: usize,
    /// How long the round took.
    pub time: Duration,
    /// The violations that the checker found. The round has failed if there are any.
    pub violations: Vec<Violation>,
}

impl Nemesis {
    /// Starts the servers and sidecars. If `packets` is `None`, the faults that would drop packets
    /// delay data instead.
    ///
    /// # Panics
    /// If a process does not start.
    pub async fn start(backend: Backend, packets: Option<Packets>) -> Self {
        Self {
            bed: Bed::start(backend, packets).await,
            rounds: 0,
        }
    }

    /// Runs one round on fresh keys, writes its history to a file in `dir`, and checks the history.
    ///
    /// `fencing_enabled` sets whether the protected resources reject writes with stale tokens.
    ///
    /// # Panics
    /// If a server or sidecar does not restart, or the directory is not writable.
    pub async fn play(&mut self, plan: Plan, are_fenced: bool, folder: &Path) -> Report {
        let stage = Stage::new(are_fenced);
        self.rounds += 1;

        let stop = watch::Sender::new(false);
        let mut workers = self.workers(&plan, &stage, &stop);
        workers.spawn(stage.clone().watch_machine(stop.subscribe()));

        sleep(QUIET).await;
        self.bed.strike(&plan, &stage).await;

        stop.send_replace(true);
        while workers.join_next().await.is_some() {}
        self.seek_all(&stage).await;

        let history = stage.history();
        let backend = self.bed.backend;
        write(
            folder,
            &format!("{backend}-{}-{:?}", plan.seed, plan.level),
            &history,
        );

        Report {
            tally: history::tally(&history),
            violations: judge(&history, plan.level),
            free_tries: free_tries(&history),
            time: Duration::from_micros(stage.now()),
            plan,
        }
    }

    fn workers(&self, plan: &Plan, stage: &Stage, stop: &watch::Sender<bool>) -> JoinSet<()> {
        let mut workers = JoinSet::new();
        let places = (0..SIDECARS).flat_map(|sidecar| ROLES[sidecar].map(|role| (sidecar, role)));
        for (number, (sidecar, role)) in (0..).zip(places) {
            let worker = Worker {
                number,
                sidecar,
                address: self.bed.pods[sidecar].sidecar.api,
                role,
                backend: self.bed.backend,
                round: self.rounds,
                dice: StdRng::seed_from_u64(plan.seed ^ u64::from(number + 1) << 32),
                stage: stage.clone(),
                stop: stop.subscribe(),
                late: Vec::new(),
            };
            workers.spawn(worker.work());
        }
        workers
    }

    /// Checks that every key can be acquired after the faults, and records those that cannot as
    /// stuck. The timeout leaves time for leaked leases to expire and for restarted Redlock nodes
    /// to count towards the quorum again.
    async fn seek_all(&self, stage: &Stage) {
        let patience = MAX_HOLD + self.bed.backend.max_ttl() + Duration::from_secs(3);

        let mut seekers = JoinSet::new();
        for (place, key) in stage.keys().into_iter().enumerate() {
            let sidecar = place % SIDECARS;
            let address = self.bed.pods[sidecar].sidecar.api;
            seekers.spawn(async move {
                seek(address, &key, patience)
                    .await
                    .map_err(|error| (key, error))
            });
        }

        while let Some(sought) = seekers.join_next().await {
            if let Err((key, answer)) = sought.expect("the acquire task does not panic") {
                stage.note(SIDECARS, u32::MAX, What::Stuck { key, answer });
            }
        }
    }
}

/// Acquires and releases a key, retrying until `max_wait` has passed. Returns the last error if no
/// attempt succeeds.
async fn seek(address: std::net::SocketAddr, key: &str, patience: Duration) -> Result<(), String> {
    // Contenders' keys have the form `round/policy/name`. All other keys use the plain policy.
    let policy = key
        .split('/')
        .nth(1)
        .filter(|name| *name == turn::IDLE)
        .unwrap_or(turn::PLAIN);

    let mut last = "no response".to_owned();
    let asking = async {
        loop {
            let asked = async {
                let mut connection = Connection::open(address).await?;
                let path = format!("/v1/locks/{policy}/{key}");
                let (status, answer) = connection
                    .send(Method::POST, &path, r#"{"wait":"2s"}"#)
                    .await?;
                if status == StatusCode::OK {
                    let lease = crate::http::Lease::read(&answer).ok_or("the grant has no id")?;
                    connection.release(&lease.id).await?;
                    return Ok(());
                }
                Err::<(), crate::http::Error>(String::from_utf8_lossy(&answer).into())
            };

            match asked.await {
                Ok(()) => return,
                Err(error) => last = error.to_string(),
            }
            sleep(Duration::from_millis(100)).await;
        }
    };

    let is_had = timeout(patience, asking).await.is_ok();
    if is_had { Ok(()) } else { Err(last) }
}

fn write(folder: &Path, name: &str, history: &[Entry]) {
    fs::create_dir_all(folder).expect("the directory is writable");
    let path = folder.join(format!("{name}.jsonl"));
    fs::write(path, history::to_json_lines(history)).expect("the directory is writable");
}

impl Report {
    /// Returns whether the round tested enough for a pass to mean something.
    ///
    /// At least one acquire must have been granted, and at least one must have failed because of a
    /// fault. Lossy rounds are short and need no more than that. In other rounds, a resource must
    /// also have rejected a late write and, unless the machine stalled, there must have been enough
    /// grants, writes and try-locks on free keys.
    pub fn has_teeth(&self) -> bool {
        let Tally {
            granted,
            failed,
            applied,
            refused,
            busy,
            ..
        } = self.tally;

        let is_short = self.plan.level < Level::Exclusion;
        let has_worked = busy > 0 || granted > 50 && applied > 50 && self.free_tries >= FREE_TRIES;

        failed > 0 && granted > 0 && (is_short || refused > 0 && has_worked)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            plan,
            tally,
            free_tries,
            time,
            violations,
        } = self;

        writeln!(
            f,
            "seed {} ({:?}), {} s: {tally:?}, {free_tries} tries on free keys",
            plan.seed,
            plan.level,
            time.as_secs()
        )?;
        writeln!(f, "  faults: {:?}", plan.faults)?;

        let mut by_kind: BTreeMap<&str, Vec<&Violation>> = BTreeMap::new();
        for violation in violations {
            by_kind.entry(violation.kind()).or_default().push(violation);
        }

        for (kind, found) in by_kind {
            writeln!(f, "  {kind}: {}", found.len())?;
            for violation in found.iter().take(SHOWN) {
                writeln!(f, "    {violation}")?;
            }
        }

        Ok(())
    }
}

//! Applications that use locks in all supported ways, while sidecars and servers are killed, paused and disconnected.
//!
//! * [`plan`]: the faults of a round, generated from a seed.
//! * `turn`, `worker`: the application and its operations.
//! * `bed`, `strike`, `failover`, `callers`: the processes, and the execution of faults.
//! * `stage`: the clock, the protected resources and the [`history`], which [`judge`] checks.
//!
//! Each key protects a number that is read and written back after a pause, so that two concurrent holders lose an
//! update unless the resource compares tokens.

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

/// The time before the first fault, long enough to test whether tries on a free key are granted.
const QUIET: Duration = Duration::from_secs(4);
/// Minimum number of tries on free keys in a round.
const FREE_TRIES: usize = 2;
/// Maximum number of violations of one kind in a report.
const SHOWN: usize = 12;
/// The roles of the workers at each sidecar. Two of them poll the same key.
const ROLES: [[Role; 6]; SIDECARS] = {
    use Role::{Keeper, Poller, Rival};
    [
        [Rival, Rival, Rival, Rival, Keeper, Poller],
        [Rival, Rival, Rival, Rival, Keeper, Poller],
        [Rival, Rival, Rival, Rival, Rival, Keeper],
    ]
};

/// Servers and sidecars for consecutive rounds.
pub struct Nemesis {
    bed: Bed,
    rounds: u32,
}

/// The results of a round.
#[derive(Debug)]
pub struct Report {
    /// Its plan.
    pub plan: Plan,
    /// The statistics.
    pub tally: Tally,
    /// The number of tries on a free key without a recent fault, which must be granted.
    pub free_tries: usize,
    /// The duration.
    pub time: Duration,
    /// The violations.
    pub violations: Vec<Violation>,
}

impl Nemesis {
    /// Starts servers and sidecars. Without `packets`, faults delay data instead of dropping packets.
    ///
    /// # Panics
    /// If a process does not start.
    pub async fn start(backend: Backend, packets: Option<Packets>) -> Self {
        Self {
            bed: Bed::start(backend, packets).await,
            rounds: 0,
        }
    }

    /// Runs a round with new keys, and writes its history to the folder.
    ///
    /// # Panics
    /// If a server or sidecar does not restart, or the folder cannot be written.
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

    /// Checks that every key can be acquired after the faults, once abandoned leases have expired and restarted nodes
    /// count again.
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
            if let Err((key, answer)) = sought.expect("seekers do not fail") {
                stage.note(SIDECARS, u32::MAX, What::Stuck { key, answer });
            }
        }
    }
}

/// Acquires and releases a key, and retries while it is refused.
async fn seek(address: std::net::SocketAddr, key: &str, patience: Duration) -> Result<(), String> {
    let policy = key
        .split('/')
        .nth(1)
        .filter(|name| *name == turn::IDLE)
        .unwrap_or(turn::PLAIN);
    let mut last = "no answer".to_owned();
    let asking = async {
        loop {
            let asked = async {
                let mut connection = Connection::open(address).await?;
                let path = format!("/v1/locks/{policy}/{key}");
                let (status, answer) = connection
                    .send(Method::POST, &path, r#"{"wait":"2s"}"#)
                    .await?;
                if status == StatusCode::OK {
                    let lease = crate::http::Lease::read(&answer).ok_or("a grant has an id")?;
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
    fs::create_dir_all(folder).expect("the folder can be written");
    let path = folder.join(format!("{name}.jsonl"));
    fs::write(path, history::to_json_lines(history)).expect("the folder can be written");
}

impl Report {
    /// Whether the round was meaningful: a fault had an effect, late writes were refused and, unless the machine was too
    /// busy, enough work was done and tries met free keys. Short rounds in which servers lose data have weaker criteria.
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

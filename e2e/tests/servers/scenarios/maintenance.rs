//! Measures what the planned maintenance of a server costs, for the table in `docs/backends/`.
//!
//! A test starts a [`Maintenance`], does what an administrator would do, and checks the
//! [`MaintenanceReport`]. Run it with `--nocapture` to see its row.

use std::{fs, time::Duration};

use pawl_e2e::{
    harness::wait_for,
    history::{
        HistoryEntry, HistoryEvent,
        checker::{GuaranteeLevel, Violation, find_violations},
        to_json_lines,
    },
    nemesis::steady::{CONTENDED_KEY, FREE_KEY_PREFIX, LEADER_KEY, SteadyWorkload},
    sidecar::{POLICY_NAME, SidecarProcess},
    stalls::StallMeter,
};
use pawl_fixtures::evidence;
use serde_json::Value;
use tempfile::TempDir;

const SIDECAR_COUNT: usize = 4;
/// How long grants may take to resume. Some backends pause for `lease.maxTtl`.
const RESUME_TIMEOUT: Duration = Duration::from_secs(150);

/// Sidecars under a [`SteadyWorkload`].
pub(crate) struct Maintenance {
    workload: SteadyWorkload,
    pub(crate) sidecars: Vec<SidecarProcess>,
    secrets: TempDir,
    /// When the measurement began, in the time of the history.
    began: u64,
    stalls: StallMeter,
}

/// What the applications observed.
#[derive(Debug)]
pub(crate) struct MaintenanceReport {
    /// The reason of each lease that was lost.
    pub(crate) lost_leases: Vec<String>,
    /// The number of acquires that were refused.
    pub(crate) refusals: usize,
    /// How many of these refusals were for a backend call that had timed out.
    timeouts: usize,
    /// The longest time in which some sidecar granted no free key.
    pub(crate) free_key_gap: Duration,
    /// The longest time in which no sidecar granted the contended key.
    pub(crate) contended_key_gap: Duration,
    /// The time from the first to the last moment at which a key had two holders.
    pub(crate) overlap: Duration,
    /// What the history checker found, including overlaps, but without the lost leases.
    pub(crate) violations: Vec<Violation>,
    /// For how long a busy machine kept threads from running.
    stalled: Duration,
}

impl Maintenance {
    /// Starts sidecars with a policy's `spec`, such as `{"backend": {…}}`, and waits until all of
    /// them grant locks.
    pub(crate) async fn start(spec: &Value) -> Self {
        Self::launch(spec, TempDir::new().unwrap()).await
    }

    /// Like [`Self::start`], for a `spec` that has a `credentialsSecretRef`.
    pub(crate) async fn start_with_password(spec: &Value, password: &str) -> Self {
        let secrets = TempDir::new().unwrap();
        write_secret(&secrets, "password", password);
        Self::launch(spec, secrets).await
    }

    async fn launch(spec: &Value, secrets: TempDir) -> Self {
        let environment = [("PAWL_SECRETS", secrets.path().into())];
        let mut sidecars = Vec::new();
        for index in 0..SIDECAR_COUNT {
            let identity = format!("pod-{index}");
            sidecars.push(SidecarProcess::start_with_env(&environment, &identity, spec).await);
        }

        let workload = SteadyWorkload::start(&sidecars);
        wait_for_grants_after(&workload, 0).await;

        Self {
            began: workload.now(),
            workload,
            sidecars,
            secrets,
            stalls: StallMeter::start(),
        }
    }

    /// Replaces the password in the Secret of all sidecars.
    pub(crate) fn rotate_password(&self, password: &str) {
        write_secret(&self.secrets, "password", password);
    }

    /// Puts a user name into the Secret of all sidecars. It overrides the one in the policy.
    pub(crate) fn rotate_username(&self, username: &str) {
        write_secret(&self.secrets, "username", username);
    }

    /// Gives all sidecars the certificate for a `tls.caSecretRef`.
    pub(crate) fn mount_ca(&self, certificate: &str) {
        write_secret(&self.secrets, "ca.crt", certificate);
    }

    /// Waits until every current lease has been renewed or has ended, which takes up to a ttl, and
    /// until all sidecars grant locks after that.
    pub(crate) async fn settle(&self) {
        let history = self.workload.history();
        let last_expiry = history.iter().filter_map(reported_expiry).max().unwrap();
        wait_for_grants_after(&self.workload, last_expiry.max(self.workload.now())).await;
    }

    /// [Settles](Self::settle), stops the workload, and prints the row of `action`. The history is
    /// written next to those of the nemesis.
    pub(crate) async fn finish(self, action: &str) -> MaintenanceReport {
        self.settle().await;
        let history = self.workload.finish();

        let name = action.replace(|it: char| !it.is_alphanumeric(), "-");
        let path = evidence::parent_directory().join(format!("{name}.jsonl"));
        fs::write(path, to_json_lines(&history)).unwrap();

        let report = MaintenanceReport::new(&history, self.began, self.stalls.total());
        println!(
            "| {action} | {} lost | free key {:.1} s | contended key {:.1} s | overlap {:.1} s |",
            report.lost_leases.len(),
            report.free_key_gap.as_secs_f64(),
            report.contended_key_gap.as_secs_f64(),
            report.overlap.as_secs_f64(),
        );
        report
    }
}

impl MaintenanceReport {
    fn new(history: &[HistoryEntry], began: u64, stalled: Duration) -> Self {
        let violations = violations_except_losses(history);

        let lost_leases = history.iter().filter_map(|entry| match &entry.event {
            HistoryEvent::Lost { reason } => Some(reason.clone()),
            HistoryEvent::StreamClosed => Some("the stream closed".to_owned()),
            _ => None,
        });
        let refusals = history.iter().filter(|it| it.at > began && is_refusal(it));
        let free_key_gaps = (0..SIDECAR_COUNT).map(|sidecar| {
            let own_grants = grants(history, FREE_KEY_PREFIX).filter(|it| it.sidecar == sidecar);
            longest_gap(own_grants, began)
        });

        Self {
            lost_leases: lost_leases.collect(),
            refusals: refusals.clone().count(),
            timeouts: refusals.filter(|it| is_timeout(it)).count(),
            free_key_gap: free_key_gaps.max().unwrap(),
            contended_key_gap: longest_gap(grants(history, CONTENDED_KEY), began),
            overlap: overlap(history, &violations),
            violations,
            stalled,
        }
    }

    /// Asserts that no lease was lost, and that no guarantee was broken.
    #[track_caller]
    pub(crate) fn assert_harmless(&self) {
        assert!(self.lost_leases.is_empty(), "{self:#?}");
        assert!(self.violations.is_empty(), "{self:#?}");
    }

    /// Asserts that no acquire was refused, except for timeouts on a machine that has stalled for
    /// as long as a call may take with the default ttl.
    #[track_caller]
    pub(crate) fn assert_no_refusals(&self) {
        let has_stalled = self.stalled >= Duration::from_secs(2);
        let excused = if has_stalled { self.timeouts } else { 0 };
        assert_eq!(self.refusals, excused, "{self:#?}");
    }

    /// Asserts that neither kind of key went without a grant for longer than `limit`.
    #[track_caller]
    pub(crate) fn assert_gaps_within(&self, limit: Duration) {
        let gap = self.free_key_gap.max(self.contended_key_gap);
        assert!(gap <= limit + self.stalled, "{self:#?}");
    }
}

/// Runs the checker on a history whose faults may cost any lease.
pub(crate) fn violations_except_losses(history: &[HistoryEntry]) -> Vec<Violation> {
    let mut violations = find_violations(history, GuaranteeLevel::Exclusion);
    violations.retain(|it| !matches!(it, Violation::UnjustifiedLoss { .. }));
    violations
}

/// Writes the file atomically, as the kubelet does.
fn write_secret(secrets: &TempDir, file: &str, content: &str) {
    let directory = secrets.path().join(POLICY_NAME);
    let staged = secrets.path().join("staged");

    fs::create_dir_all(&directory).unwrap();
    fs::write(&staged, content).unwrap();
    fs::rename(staged, directory.join(file)).unwrap();
}

/// Waits until there is a leader, and the contended key and a free key at each sidecar have been
/// granted, all after the time `after`.
async fn wait_for_grants_after(workload: &SteadyWorkload, after: u64) {
    let check = async || {
        let history = workload.history();
        let recent = &history[history.partition_point(|entry| entry.at <= after)..];

        let has_leader = grants(&history, LEADER_KEY).any(|grant| {
            let latest = history.iter().rfind(|entry| entry.lease == grant.lease);
            latest.and_then(reported_expiry) > Some(workload.now())
        });
        let has_turns = grants(recent, CONTENDED_KEY).next().is_some();
        let has_free_keys = (0..SIDECAR_COUNT)
            .all(|sidecar| grants(recent, FREE_KEY_PREFIX).any(|it| it.sidecar == sidecar));

        if has_leader && has_turns && has_free_keys {
            return Ok(());
        }
        Err(format!(
            "leader: {has_leader}, turns: {has_turns}, free keys: {has_free_keys}, refusal: {:?}",
            recent.iter().rfind(|entry| is_refusal(entry))
        ))
    };

    wait_for("all sidecars to grant locks")
        .every(Duration::from_millis(500))
        .within(RESUME_TIMEOUT)
        .until_ok(check)
        .await;
}

/// Waits until each key has been granted after the time `after`.
pub(crate) async fn wait_for_grants(workload: &SteadyWorkload, keys: &[&str], after: u64) {
    wait_for("a grant of each key")
        .every(Duration::from_millis(200))
        .until(async || {
            let history = workload.history();
            keys.iter()
                .all(|key| grants(&history, key).any(|grant| grant.at > after))
        })
        .await;
}

fn is_refusal(entry: &HistoryEntry) -> bool {
    matches!(entry.event, HistoryEvent::Refused { .. })
}

fn is_timeout(entry: &HistoryEntry) -> bool {
    matches!(&entry.event, HistoryEvent::Refused { code, .. } if code == "backend_no_answer")
}

fn reported_expiry(entry: &HistoryEntry) -> Option<u64> {
    match entry.event {
        HistoryEvent::Granted { expiry, .. } | HistoryEvent::ExpiryReported(expiry) => {
            Some(expiry.valid_until)
        }
        _ => None,
    }
}

/// Returns the grants of the keys that start with `prefix`.
pub(crate) fn grants<'a>(
    history: &'a [HistoryEntry],
    prefix: &'a str,
) -> impl Iterator<Item = &'a HistoryEntry> {
    history.iter().filter(move |entry| match &entry.event {
        HistoryEvent::Granted { tokens, .. } => tokens[0].0.starts_with(prefix),
        _ => false,
    })
}

fn longest_gap<'a>(grants: impl Iterator<Item = &'a HistoryEntry>, began: u64) -> Duration {
    let times: Vec<_> = grants.map(|grant| grant.at.max(began)).collect();
    let gaps = times.windows(2).map(|pair| pair[1] - pair[0]);
    Duration::from_micros(gaps.max().unwrap())
}

fn overlap(history: &[HistoryEntry], violations: &[Violation]) -> Duration {
    let mut first = u64::MAX;
    let mut last = 0;
    for violation in violations {
        if let Violation::OverlappingLeases {
            key,
            leases,
            overlap,
            ..
        } = violation
        {
            let second_grant = grants(history, key)
                .find(|it| it.lease == leases.1)
                .unwrap();
            first = first.min(second_grant.at);
            last = last.max(second_grant.at + overlap);
        }
    }
    Duration::from_micros(last.saturating_sub(first))
}

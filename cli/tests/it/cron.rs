//! Scheduled jobs, which may run on machines whose clocks differ, or next to a new sidecar each
//! time.

use std::process::Command;

use rustix::process::{Signal, kill_process};

use crate::support::{PAWL, Process, Site, WORK, children, etcd, redis, until};

/// A fixture whose sidecar runs with a wall clock that is `ahead_minutes` fast.
struct Replica {
    site: Site,
    ahead_minutes: usize,
    faketime: Process,
}

impl Replica {
    fn new(backend: &str, ahead_minutes: usize) -> Self {
        let site = Site::new(backend);
        let faketime = site.start_sidecar(faketime(&site, &format!("+{ahead_minutes}m")), &[]);
        let replica = Self {
            site,
            ahead_minutes,
            faketime,
        };

        replica.faketime.prints("the backend is ready");
        replica
    }

    /// Starts the job as this replica's cron would when the true time is `minute` minutes past
    /// noon.
    fn fire(&self, minute: usize, line: &str) -> Process {
        let time = format!("@2027-01-31 12:{:02}:00", minute + self.ahead_minutes);
        let args = [PAWL, "run", "--once", "report/{minute}", "-c", line];
        Process::start(faketime(&self.site, &time).args(args))
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        // Kill the sidecar rather than `faketime`, which forwards no signals and only removes its
        // shared memory after its child has exited.
        for sidecar in children(self.faketime.id()) {
            let _ = kill_process(sidecar, Signal::KILL);
        }
        let _ = self.faketime.child.wait();
    }
}

/// Builds a `faketime` command, which runs the arguments appended to it with a fake wall clock.
fn faketime(site: &Site, time: &str) -> Command {
    let mut command = site.command("faketime");
    command
        .env("TZ", "UTC")
        .args(["-m", "--exclude-monotonic", "-f", time]);
    command
}

#[test]
fn the_key_names_the_time_in_utc() {
    let (site, _sidecar) = Site::running();
    let args = [
        PAWL,
        "run",
        "--once",
        "{day}/{hour}/{minute}/{42}",
        "--",
        "printenv",
        "PAWL_KEY",
    ];

    // EST5 is five hours behind UTC.
    let mut command = faketime(&site, "@2027-01-31 22:07:00");
    let key = Process::start(command.env("TZ", "EST5").args(args)).exits(0);

    assert_eq!(key, "2027-02-01/2027-02-01T03Z/2027-02-01T03:07Z/{42}\n");
}

fn three_replicas_run_each_occurrence_once(backend: &str) {
    let replicas = [0, 2, 4].map(|ahead| Replica::new(backend, ahead));
    let log_dir = &replicas[0].site;
    let line = format!("echo $PAWL_KEY >> {}", log_dir.path("runs").display());

    for minute in 0..6 {
        for mut job in replicas
            .each_ref()
            .map(|replica| replica.fire(minute, &line))
        {
            job.exits(0);
        }
    }

    let runs = log_dir.read("runs");
    let mut runs: Vec<&str> = runs.lines().collect();
    runs.sort_unstable();
    let occurrences = (0..10).map(|minute| format!("report/2027-01-31T12:0{minute}Z"));
    assert_eq!(runs, occurrences.collect::<Vec<_>>());
}

#[test]
fn three_replicas_whose_clocks_differ_run_each_occurrence_once_on_redis() {
    let (_redis, backend) = redis();
    three_replicas_run_each_occurrence_once(&backend);
}

#[test]
fn three_replicas_whose_clocks_differ_run_each_occurrence_once_on_etcd() {
    let (_etcd, backend) = etcd();
    three_replicas_run_each_occurrence_once(&backend);
}

/// Runs `pawl run ARGS` next to a sidecar that only lives for this run, as in the pod of a
/// `CronJob`. Asserts the exit code, and returns the output.
fn pod(spec: &str, args: &str, code: i32) -> String {
    let site = Site::new(spec);
    let _sidecar = site.sidecar(&[]);
    site.run(args, "echo ran").exits(code)
}

#[test]
fn a_try_beside_a_new_sidecar_is_refused_by_a_live_holder_and_takes_over_from_a_dead_one() {
    let (_etcd, backend) = etcd();
    let spec = format!("{backend}, lease: {{ttl: 2s, lockDelay: 200ms}}");
    let site = Site::new(&spec);
    let sidecar = site.sidecar(&[]);
    let _holder = site.hold("--owner ann k", "");

    until("only renewals keep the key", || {
        site.who()["heldForMs"].as_u64() > Some(2_300)
    });
    assert_eq!(pod(&spec, "-n k", 75), "pawl: the key k is held by ann\n");

    // Acquire a second key just before the sidecar is killed, to cover a fresh hold too.
    let _recent_holder = site.run("new", &format!("echo > started; {WORK}"));
    site.line("started");
    drop(sidecar);

    for args in ["-n -E 0 k", "-w 10ms -E 0 new"] {
        until("a job runs", || pod(&spec, args, 0).ends_with("ran\n"));
    }
}

#[test]
fn a_wrong_clock_does_not_make_a_live_holder_seem_dead() {
    let (_etcd, backend) = etcd();
    let site = Site::new(&backend);
    let skewed = Replica::new(&backend, 2);
    let _sidecar = site.sidecar(&[]);
    let (mut holder, _) = site.hold("--ttl 2s k", "");

    let output = skewed.site.run("-n k", "true").exits(75);
    assert!(!output.contains("seems dead"), "{output}");

    site.touch("go");
    holder.exits(0);
}

#[test]
fn a_key_in_its_min_hold_does_not_seem_dead() {
    let (_etcd, backend) = etcd();
    let sites = [Site::new(&backend), Site::new(&backend)];
    let _sidecars = sites.each_ref().map(|site| site.sidecar(&[]));

    // After this, the remaining minHold is shorter than the time since the grant.
    sites[0].run("--min-hold 3s k", "sleep 1.6").exits(0);

    let output = sites[1].run("-n -E 0 k", "true").exits(0);
    assert!(!output.contains("seems dead"), "{output}");
}

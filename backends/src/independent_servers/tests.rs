//! Tests of the decision, on time that is passed in.

use rand::{SeedableRng as _, rngs::StdRng};

use super::*;

/// The interval between the health checks of a sidecar that is in use.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// A sidecar that visits servers whose ids never change.
struct Sidecar {
    detector: IndependentServerDetector,
    now: Instant,
}

impl Sidecar {
    fn new() -> Self {
        Self {
            detector: IndependentServerDetector::new("db:5432".to_owned()),
            now: Instant::now(),
        }
    }

    /// Returns whether the visit has ended a refusal.
    fn visit_after(&mut self, delay: Duration, server: u8) -> bool {
        self.now += delay;
        let visit = Visit {
            old_id: Some(server.into()),
            new_id: server.into(),
        };
        self.detector.record(self.now, visit)
    }

    /// Visits a server for each letter. Returns a `!` for each visit after which locks are refused,
    /// a `+` for one that has ended that, and a `.` for any other.
    fn visit_every(&mut self, interval: Duration, servers: &str) -> String {
        let visit = |server| match self.visit_after(interval, server) {
            true => '+',
            false if self.detector.is_refusing() => '!',
            false => '.',
        };
        servers.bytes().map(visit).collect()
    }
}

fn verdicts(servers: &str) -> String {
    Sidecar::new().visit_every(CHECK_INTERVAL, servers)
}

#[test]
fn only_a_return_to_an_earlier_server_refuses_locks() {
    assert_eq!(verdicts("AAAAAA"), "......");
    assert_eq!(verdicts("AABBCD"), "......");
    assert_eq!(verdicts("ABA"), "..!");
    assert_eq!(verdicts("AABBBA"), ".....!");
    assert_eq!(verdicts("ABCDB"), "....!");
}

#[test]
fn the_refusal_ends_after_three_minutes_without_a_return() {
    assert_eq!(verdicts("ABAAAAAAAA"), "..!!!!!!+.");
    assert_eq!(verdicts("ABAAAAABBBBBBB"), "..!!!!!!!!!!!+");
    // The remedy may be a new server.
    assert_eq!(verdicts("ABACCCCCC"), "..!!!!!!+");
    // One more return is enough for the next refusal.
    assert_eq!(verdicts("ABAAAAAAAB"), "..!!!!!!+!");
}

#[test]
fn an_outage_does_not_count_as_clean() {
    let mut sidecar = Sidecar::new();
    sidecar.visit_every(CHECK_INTERVAL, "ABA");

    assert_eq!(sidecar.visit_every(Duration::from_hours(1), "A"), "!");
    assert_eq!(sidecar.visit_every(CHECK_INTERVAL, "AAAA"), "!!!+");
}

#[test]
fn the_checks_of_an_idle_sidecar_are_enough() {
    let verdicts = Sidecar::new().visit_every(Duration::from_mins(10), "ABA");
    assert_eq!(verdicts, "..!");
}

#[test]
fn a_server_is_forgotten_after_half_an_hour() {
    let mut sidecar = Sidecar::new();
    sidecar.visit_every(CHECK_INTERVAL, "A");
    sidecar.visit_every(CHECK_INTERVAL, &"B".repeat(59));
    assert_eq!(sidecar.visit_every(CHECK_INTERVAL, "A"), ".");

    // So a server that restarts constantly takes no more and more memory.
    for server in 100..=u8::MAX {
        sidecar.visit_after(CHECK_INTERVAL, server);
    }
    assert_eq!(sidecar.detector.state.lock().servers.len(), 60);
}

/// Each visit replaces the server's id, as on Redis. The first one leaves 1, and the second 2.
#[test]
fn an_id_that_was_replaced_identifies_no_server() {
    let is_refused = |old_ids: &[Option<u64>]| {
        let Sidecar { detector, now } = Sidecar::new();
        for (new_id, &old_id) in (1..).zip(old_ids) {
            assert!(!detector.record(now, Visit { old_id, new_id }));
        }
        detector.is_refusing()
    };

    assert!(is_refused(&[None, None, Some(1)]), "two empty servers");
    assert!(is_refused(&[None, Some(1), Some(1), Some(2)]), "a fork");

    assert!(!is_refused(&[None, None, None, Some(3)]), "two flushes");
    let from_one_snapshot = [None, Some(1), Some(1), Some(1), Some(4)];
    assert!(!is_refused(&from_one_snapshot), "two restarts");
    assert!(!is_refused(&[None, Some(9), Some(2)]), "a lost response");
}

#[test]
fn the_finding_and_the_error_name_the_address() {
    let mut sidecar = Sidecar::new();
    assert_eq!(sidecar.detector.finding(), None);
    sidecar.visit_every(CHECK_INTERVAL, "ABA");

    let finding = sidecar.detector.finding().unwrap();
    let cause = "the address db:5432 leads to several independent servers";
    assert!(finding.message.starts_with(cause), "{finding:?}");
    let error = sidecar.detector.check().unwrap_err();
    assert_eq!(error.to_string(), finding.message);
}

/// Returns how long each of 1,000 sidecars needs to detect two servers, sorted.
fn detection_times(visits_at_each_check: bool) -> Vec<Duration> {
    let detection_time = |seed| {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut sidecar = Sidecar::new();
        let start = sidecar.now;

        while !sidecar.detector.is_refusing() {
            let delay = sidecar.detector.next_visit_delay(sidecar.now, &mut rng);
            let checks = if visits_at_each_check {
                1.0
            } else {
                delay.div_duration_f64(CHECK_INTERVAL).ceil()
            };
            sidecar.visit_after(CHECK_INTERVAL.mul_f64(checks), rng.random_range(0..2));
        }
        sidecar.now - start
    };

    let mut times: Vec<_> = (0..1_000).map(detection_time).collect();
    times.sort_unstable();
    times
}

/// `docs/backends.md` has these figures.
#[test]
fn a_service_that_picks_at_random_is_detected_within_minutes() {
    for (visits_at_each_check, median, most) in [(true, 2.5, 5), (false, 4.0, 8)] {
        let times = detection_times(visits_at_each_check);
        assert!(
            times[500].as_secs_f64() <= median * 60.0,
            "{:?}",
            times[500]
        );
        assert!(times[950] <= Duration::from_mins(most), "{:?}", times[950]);
    }
}

#[test]
fn visits_are_frequent_only_for_five_minutes_after_a_change() {
    let mut rng = StdRng::seed_from_u64(0);
    let mut is_next_visit_soon = |sidecar: &Sidecar| {
        sidecar.detector.next_visit_delay(sidecar.now, &mut rng) < Duration::from_secs(15)
    };
    let mut sidecar = Sidecar::new();

    sidecar.visit_every(CHECK_INTERVAL, "AA");
    assert!(!is_next_visit_soon(&sidecar));
    sidecar.visit_every(CHECK_INTERVAL, &"B".repeat(9));
    assert!(is_next_visit_soon(&sidecar));
    sidecar.visit_every(CHECK_INTERVAL, "B");
    assert!(!is_next_visit_soon(&sidecar));
}

//! A look-up is written as its reports, each `HOST@EPOCH` or `HOST=RUN_ID@EPOCH`.

use super::{
    NoPrimary::{Outdated, Tie, TooFewReports},
    *,
};
use crate::redis::connection::ServerAddress;

fn reports(lookup: &str) -> Vec<PrimaryReport> {
    let report = |(sentinel, text): (usize, &str)| {
        let (server, epoch) = text.split_once('@').unwrap();
        let (host, run_id) = server.split_once('=').unwrap_or((server, ""));
        PrimaryReport {
            sentinel,
            address: ServerAddress::Tcp {
                host: host.to_owned(),
                port: 6379,
            },
            epoch: epoch.parse().unwrap(),
            run_id: run_id.to_owned(),
            down_after: Duration::MAX,
            known_sentinels: 1,
        }
    };
    lookup.split_whitespace().enumerate().map(report).collect()
}

fn host(report: &PrimaryReport) -> String {
    report.address.name().replace(":6379", "")
}

/// A sidecar's vote, and its clock.
struct Sidecar(PrimaryVote, Instant);

impl Sidecar {
    fn new(sentinel_count: usize) -> Self {
        let needs_witnesses = sentinel_count >= 3;
        let vote = PrimaryVote::new(sentinel_count, needs_witnesses);
        Self(vote, Instant::now())
    }

    /// Returns a sidecar with three Sentinels that has made this look-up.
    fn after(lookup: &str) -> Self {
        let mut sidecar = Self::new(3);
        sidecar.0.record(&reports(lookup), sidecar.1).unwrap();
        sidecar
    }

    #[track_caller]
    fn expect(&mut self, lookup: &str, expected: Result<&str, NoPrimary>) -> &mut Self {
        let result = self.0.record(&reports(lookup), self.1);
        let name = result.as_ref().map(host).map_err(|problem| *problem);
        assert_eq!(name, expected.map(str::to_owned), "{lookup}");
        self
    }

    fn wait(&mut self) -> &mut Self {
        self.1 += RESET_DELAY;
        self
    }

    fn primary(&self) -> Option<String> {
        self.0.primary().map(host)
    }

    fn dissenters(&self) -> Vec<usize> {
        self.0.dissent().iter().map(|it| it.sentinel).collect()
    }
}

#[test]
fn the_newest_epoch_wins() {
    Sidecar::new(3).expect("old@3 new@4 old@3", Ok("new"));
    Sidecar::after("old@3 old@3").expect("old@3 new@4", Ok("new"));
    Sidecar::new(3).expect("", Err(TooFewReports));
}

#[test]
fn a_stray_is_outvoted_wherever_it_stands() {
    for (stray, lookup) in ["b@0 a@0 a@0", "a@0 b@0 a@0", "a@0 a@0 b@0"]
        .into_iter()
        .enumerate()
    {
        let mut sidecar = Sidecar::new(3);
        assert_eq!(sidecar.expect(lookup, Ok("a")).dissenters(), [stray]);
        assert_eq!(sidecar.expect("a@0 a@0 a@0", Ok("a")).dissenters(), [0; 0]);
    }
}

#[test]
fn a_tie_keeps_the_primary_and_chooses_none() {
    for lookup in ["a@0 b@0", "b@0 c@0", "a@0 b@0 c@0"] {
        let mut running = Sidecar::after("a@0 a@0");
        assert_eq!(running.expect(lookup, Err(Tie)).primary().unwrap(), "a");
        assert_eq!(Sidecar::new(3).expect(lookup, Err(Tie)).primary(), None);
    }

    let mut sidecar = Sidecar::new(4);
    sidecar.expect("a@0 b@0 a@0 b@0", Err(Tie));
    assert_eq!(sidecar.dissenters(), [0, 1, 2, 3]);
}

#[test]
fn a_tie_in_a_newer_epoch_ends_the_former_primary() {
    let mut sidecar = Sidecar::after("a@0 a@0");
    assert_eq!(sidecar.expect("b@1 c@1 a@0", Err(Tie)).primary(), None);

    sidecar
        .expect("a@0 a@0", Err(Outdated))
        .expect("c@1", Err(TooFewReports))
        .expect("b@1 c@1 b@1", Ok("b"));
}

#[test]
fn a_lone_report_only_confirms_or_brings_a_newer_epoch() {
    for lone in ["a@0", "a@3"] {
        Sidecar::new(3).expect(lone, Err(TooFewReports));
        Sidecar::new(2).expect(lone, Ok("a"));
    }

    Sidecar::after("a@3 a@3")
        .expect("b@3", Err(TooFewReports))
        .expect("b@3 c@0", Err(TooFewReports))
        .expect("b@2", Err(Outdated))
        .expect("a@3", Ok("a"))
        .expect("b@4", Ok("b"))
        .expect("b@4", Ok("b"));
}

#[test]
fn a_primary_needs_as_many_reports_as_can_prevent_a_failover() {
    Sidecar::new(4).expect("a@0 a@0", Ok("a"));
    Sidecar::new(5)
        .expect("b@0 b@0", Err(TooFewReports))
        .expect("a@0 b@0 a@0", Ok("a"))
        .expect("b@0 b@0", Err(TooFewReports));
}

#[test]
fn two_names_agree_if_their_id_is_equal_and_not_empty() {
    Sidecar::new(3)
        .expect("a@0 b@0", Err(Tie))
        .expect("a=x@0 b=y@0", Err(Tie))
        .expect("a=x@0 b=x@0", Ok("a"))
        .expect("b=x@0", Ok("a"))
        .expect("b=x@0 b=x@0", Ok("b"));

    // The server has restarted, and only some Sentinels have noticed.
    Sidecar::new(3).expect("a=x@0 a=y@0", Ok("a"));

    let mut sidecar = Sidecar::new(3);
    sidecar.expect("localhost=x@0 a@0 a=x@0", Ok("a"));
    assert_eq!(sidecar.dissenters(), [0; 0]);
}

/// On the sidecar's host, such a name leads to no server, or to another one.
#[test]
fn a_loopback_name_never_replaces_another() {
    for local in [
        "127.0.0.1",
        "::1",
        "::ffff:127.0.0.2",
        "0.0.0.0",
        "localhost",
    ] {
        Sidecar::new(3)
            .expect(&format!("{local}=x@0 a=x@0"), Ok("a"))
            .expect(&format!("{local}=x@0 {local}@0 a=x@0"), Ok("a"))
            .expect(&format!("{local}=x@0"), Ok("a"))
            .expect(&format!("{local}=x@0 {local}=x@0"), Ok("a"));
    }
    Sidecar::new(3).expect("localhost=x@0 localhost=x@0", Ok("localhost"));
}

#[test]
fn an_older_epoch_is_dissent_only_if_it_lasts() {
    let lookup = "new@1 old@0 new@1";
    let mut sidecar = Sidecar::after("old@0 old@0");

    assert_eq!(sidecar.expect(lookup, Ok("new")).dissenters(), [0; 0]);
    assert_eq!(sidecar.wait().expect(lookup, Ok("new")).dissenters(), [1]);
}

#[test]
fn a_majority_with_an_older_epoch_is_accepted_after_a_reset() {
    Sidecar::after("a@7 a@7")
        .expect("b@0 b@0", Err(Outdated))
        .wait()
        .expect("b@0 c@0", Err(Tie))
        .expect("b@0 b@0", Ok("b"));

    Sidecar::new(1)
        .expect("a@7", Ok("a"))
        .expect("b@0", Err(Outdated))
        .wait()
        .expect("b@0", Ok("b"));

    Sidecar::after("a@7 a@7")
        .expect("b@0", Err(Outdated))
        .wait()
        .expect("b@0", Err(Outdated));
}

#[test]
fn lagging_sentinels_are_not_taken_for_a_reset() {
    let mut sidecar = Sidecar::after("old@3 old@3");
    for _ in 0..2 {
        sidecar
            .expect("new@4", Ok("new"))
            .expect("old@3 old@3", Err(Outdated))
            .wait();
    }
}

/// The third Sentinel often dies with the primary, so a failover must not wait for it.
#[test]
fn a_lookup_waits_only_for_reports_that_could_settle_a_disagreement() {
    for (count, lookup, expected) in [
        (3, "a@0", false),
        (3, "a@0 a@0", true),
        (3, "a=x@0 b=x@0", true),
        (3, "a@0 b@1", true),
        (3, "a@0 b@0", false),
        (5, "b@0 b@0 a@0", false),
        (5, "a@0 b@0 a@0 a@0", true),
    ] {
        assert_eq!(is_decided(&reports(lookup), count), expected, "{lookup}");
    }
}

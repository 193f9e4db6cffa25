//! Tests that a run is only skipped if somebody else has taken on the work.

use std::{
    io::{BufRead, BufReader, Read, Write},
    os::unix::net::UnixListener,
    sync::mpsc,
    thread,
};

use pawl_fixtures::{
    cli::{CliFixture, EXIT_BUSY, EXIT_UNAVAILABLE, MEMORY_BACKEND},
    wait::wait_until,
};
use serde_json::{Value, json};

/// Stands in for the fixture's sidecar, and responds to each acquire with the next of `problems`.
/// Returns the bodies of those requests. A real sidecar gives most of these responses only after a
/// rare fault of one backend.
fn refuse_with(fixture: &CliFixture, problems: Vec<Value>) -> mpsc::Receiver<Value> {
    let listener = UnixListener::bind(fixture.path("api")).unwrap();
    let (sender, requests) = mpsc::channel();

    thread::spawn(move || {
        // Other requests are lookups, which `pawl` abandons when its acquire is refused.
        let mut acquires = listener.incoming().flatten().filter_map(|socket| {
            let mut reader = BufReader::new(socket);
            let lines = reader.by_ref().lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            head.first()?.starts_with("POST").then_some(reader)
        });

        for problem in problems {
            let mut reader = acquires.next().unwrap();
            let mut bodies = serde_json::Deserializer::from_reader(&mut reader).into_iter();
            // The test may have no use for the requests.
            let _ = sender.send(bodies.next().unwrap().unwrap());

            let status = &problem["status"];
            write!(reader.get_mut(), "HTTP/1.0 {status} No\r\n\r\n{problem}").unwrap();
        }
    });
    requests
}

fn busy(reason: &str) -> Value {
    json!({"status": 423, "code": "held", "reason": reason, "detail": "the key k is busy"})
}

fn recovering() -> Value {
    json!({
        "status": 503, "code": "backend_recovering", "retryAfterMs": 20,
        "detail": "the backend is recovering",
    })
}

#[test]
fn only_a_held_key_gives_the_conflict_exit_code() {
    for (problem, nonblock_code, wait_code) in [
        (busy("held"), 0, 0),
        (busy("min_hold"), 0, 0),
        (busy("overdue"), EXIT_UNAVAILABLE, EXIT_BUSY),
        (busy("lock_delay"), EXIT_UNAVAILABLE, EXIT_BUSY),
        (busy("reserved"), EXIT_UNAVAILABLE, EXIT_BUSY),
        (busy("contended"), EXIT_UNAVAILABLE, EXIT_BUSY),
        (busy("a_future_reason"), EXIT_UNAVAILABLE, EXIT_BUSY),
        (recovering(), EXIT_UNAVAILABLE, EXIT_UNAVAILABLE),
    ] {
        for (option, code) in [("-n", nonblock_code), ("-w 0.000001", wait_code)] {
            let fixture = CliFixture::new("");
            refuse_with(&fixture, vec![problem.clone()]);

            fixture
                .run(&format!("{option} -E 0 k"), "exit 1")
                .assert_exit_with(code, problem["detail"].as_str().unwrap());
        }
    }
}

#[test]
fn nonblock_leaves_the_wait_to_the_sidecar_unless_it_is_limited() {
    for (options, wait) in [
        ("-n", Value::Null),
        ("--nb", Value::Null),
        ("-w 0", json!("0s")),
        ("-n -w 1h", json!("59m")),
    ] {
        let fixture = CliFixture::new("");
        let requests = refuse_with(&fixture, vec![busy("held")]);

        fixture
            .run(&format!("{options} k"), "true")
            .assert_exit(EXIT_BUSY);

        // The seconds of the wait depend on how long `pawl` took to start.
        let request = requests.recv().unwrap();
        let sent_wait = request["wait"]
            .as_str()
            .map(|wait| &wait[..wait.len().min(3)]);
        assert_eq!(request["skipIfHeld"], true, "{options}");
        assert_eq!(json!(sent_wait), wait, "{options}");
    }
}

#[test]
fn connect_does_not_limit_the_wait_through_a_recovery_pause() {
    for options in ["--connect 0", "--connect 0 -w 1h"] {
        let fixture = CliFixture::new("");
        refuse_with(&fixture, vec![recovering(), recovering(), busy("held")]);

        fixture
            .run(&format!("{options} k"), "true")
            .assert_exit_with(EXIT_BUSY, "retrying: the backend is recovering");
    }
}

#[test]
fn who_reports_a_min_hold() {
    let fixture = CliFixture::new(MEMORY_BACKEND);
    let _sidecar = fixture.start_sidecar(&[]);

    fixture.run("--min-hold 1m k", "true").assert_exit(0);

    wait_until("the release has reached the backend", || {
        let who = fixture.pawl("who k").assert_exit(0);
        who.starts_with("k is unavailable (min_hold): ")
    });
}

#[test]
fn a_caller_that_waited_in_vain_for_its_occurrence_never_reports_success() {
    for (option, code, message) in [("-n", 0, ""), ("-w 1s", EXIT_BUSY, "is busy")] {
        let fixture = CliFixture::new("");
        refuse_with(&fixture, vec![busy("held")]);

        fixture
            .run(&format!("{option} -q -E 0 --once-for monday k"), "true")
            .assert_exit_with(code, message);
    }
}

#[test]
fn the_limit_of_the_wait_also_applies_during_an_outage() {
    // No sidecar is running, and `--connect` is beyond the test's timeout.
    let fixture = CliFixture::new("");

    fixture
        .run("-w 200ms --connect 1h k", "true")
        .assert_exit(EXIT_UNAVAILABLE);
}

//! The history of a real sidecar: the queries of `docs/troubleshooting.md`, and a late mark.

use pawl_e2e::{
    pages::code_block,
    server::redis::{RedisOptions, RedisServer},
};
use pawl_fixtures::{
    cli::{CliFixture, MEMORY_BACKEND, TestProcess},
    programs::require_built,
    sidecar::{FREE_PORTS, TestSidecar, raw::format_request},
    wait::wait_until,
};

/// Runs the documented command that contains `text`, and returns the columns of its output.
fn query(fixture: &CliFixture, text: &str) -> Vec<Vec<String>> {
    let example = code_block("docs/troubleshooting.md", text);
    let script = format!("kubectl() {{ cat sidecar.log; }}\n{example}");
    let output = fixture.shell(&script).assert_exit(0);

    let columns = |line: &str| line.split('\t').map(str::to_owned).collect();
    output.lines().map(columns).collect()
}

#[test]
fn the_documented_queries_say_who_held_a_key_and_why_a_job_did_not_run() {
    let fixture = CliFixture::new(&format!("{MEMORY_BACKEND}, keys: {{log: [account/*]}}"));
    let mut command = fixture.command(require_built("pawl-sidecar"));
    command.args(["--policies", "policies", "--log-format", "json"]);
    let sidecar = TestProcess::start(command.args(FREE_PORTS));
    sidecar.wait_for_output("the backend is ready");

    // This owner would add a line to the answer if it could leave its field.
    let forger = r#"x","key":"report"}{"key":"report"#;
    for (args, command, code) in [
        ("--owner ann account/42", "true", 0),
        (&format!("--owner {forger} --once-for 1 other"), "true", 0),
        ("--owner ann --once-for monday report", "exit 3", 3),
        ("--owner bob --once-for monday report", "true", 0),
        ("--owner eve --once-for monday report", "true", 0),
    ] {
        fixture.run(args, command).assert_exit(code);
    }
    sidecar.wait_for_output("skipped");
    fixture.write("sidecar.log", &sidecar.output());

    let leases = query(&fixture, r#".key == "account/42""#);
    assert_eq!(leases.len(), 2, "{leases:?}");
    for (lease, outcome) in leases.iter().zip(["started", "released"]) {
        assert_eq!(
            lease[0], leases[0][0],
            "both lines have the time of the grant"
        );
        assert_eq!(lease[2..4], [outcome, "ann"]);
        assert!(lease[4].parse::<u64>().is_ok(), "{lease:?}");
    }

    let runs = query(&fixture, r#".key == "report""#);
    let runs: Vec<_> = runs.iter().map(|run| run[1..].join(" ")).collect();
    assert_eq!(
        runs,
        [
            "monday ann failed released ",
            "monday bob done  ",
            "monday eve skipped done bob"
        ]
    );
}

#[test]
fn a_run_whose_mark_arrives_after_its_owner_has_left_ends_as_done() {
    let redis = RedisServer::start(RedisOptions::default());
    let url = redis.url();
    let spec = format!("{{backend: {{redis: {{url: '{url}'}}}}, lease: {{ttl: 1m}}}}");
    let sidecar = TestSidecar::start_with(&[("p", &spec)], |_| {});

    let mut runner = sidecar.connect();
    let accept = "Accept: text/event-stream\r\n";
    let body = r#"{"occurrence":"monday"}"#;
    runner.send(format_request("POST", "/v1/once/p/job", accept, body));
    runner.read_until(br#""leaseId":""#);
    let lease_id = runner.read_until(b"\"");
    let path = format!("/v1/leases/{}?done=true", lease_id.trim_end_matches('"'));

    redis.run::<()>(&["CLIENT", "PAUSE", "30000", "WRITE"]);
    let mut marker = sidecar.connect();
    marker.send(format_request("DELETE", &path, "", ""));
    wait_until("the mark to reach the server", || {
        let clients: String = redis.run(&["INFO", "clients"]);
        !clients.contains("blocked_clients:0")
    });
    runner.disconnect();
    let line = sidecar.wait_for_log(r#"outcome="failed""#);
    assert!(line.contains("not_marked"), "{line}");

    redis.run::<()>(&["CLIENT", "UNPAUSE"]);
    assert_eq!(marker.read_response().status, 204);
    sidecar.wait_for_log(r#"outcome="done" policy=p key="job" occurrence="monday""#);
}

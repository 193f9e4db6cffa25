//! `pawl status` with a running sidecar. Its tests with a server are in `e2e`.

use pawl_fixtures::cli::{CliFixture, EXIT_UNAVAILABLE, EXIT_USAGE, MEMORY_BACKEND};
use pawl_fixtures::wait::wait_until;
use serde_json::{Value, json};

#[test]
fn the_status_succeeds_only_while_a_sidecar_grants_locks() {
    let fixture = CliFixture::new(MEMORY_BACKEND);
    fixture
        .pawl("status")
        .assert_exit_with(EXIT_UNAVAILABLE, "no response from a sidecar");

    let _sidecar = fixture.start_listening_sidecar(&[]);
    let server = "the sidecar's memory, policy default/p";
    assert_eq!(
        fixture.pawl("status").assert_exit(0),
        format!("policy p\n  server: {server}\n  grants locks: yes\n")
    );
    let status: Value = fixture
        .pawl("status -j --policy p")
        .assert_exit(0)
        .parse()
        .unwrap();
    assert_eq!(
        status["policies"],
        json!([{"policy": "p", "server": server, "grants": true, "findings": []}])
    );
    fixture
        .pawl("status --policy other")
        .assert_exit(EXIT_USAGE);
}

#[test]
fn a_policy_that_is_not_served_fails_the_status_of_all() {
    let fixture = CliFixture::new(MEMORY_BACKEND);
    fixture.write("policies/broken.yaml", "{");
    let _sidecar = fixture.start_sidecar(&[]);

    fixture
        .pawl("status")
        .assert_exit_with(EXIT_UNAVAILABLE, "broken.yaml is not served");
    fixture.pawl("status --policy p").assert_exit(0);
}

#[test]
fn the_status_shows_a_refused_edit_and_a_removed_policy_that_has_leases() {
    let (fixture, sidecar) = CliFixture::with_sidecar();
    sidecar.acquire("p/k", "");
    let wait_for_status = |text: &str| {
        wait_until(text, || {
            let mut status = fixture.pawl("status");
            status.wait_for_exit();
            status.output().contains(text)
        });
    };

    let file = "policies/p.yaml";
    fixture.write(
        file,
        &fixture.read(file).replace("memory: {}", "memory: {a: 1}"),
    );
    wait_for_status("the previous version is still served");
    fixture.pawl("status").assert_exit(0);

    std::fs::remove_file(fixture.path(file)).unwrap();
    wait_for_status("the policy was removed, and waits for its leases");
    fixture.pawl("status").assert_exit(EXIT_UNAVAILABLE);
}

#[test]
fn a_policy_that_is_hidden_does_not_count_as_granting() {
    let fixture = CliFixture::new(&format!("{MEMORY_BACKEND}, sidecar: {{auth: Token}}"));
    let _sidecar = fixture.start_sidecar(&["--token-file", "token"]);

    let output = fixture.pawl("status").assert_exit(EXIT_UNAVAILABLE);
    assert!(output.starts_with("policies not checked"), "{output}");
    fixture.pawl("status --token-file token").assert_exit(0);
}

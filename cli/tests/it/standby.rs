//! Tests of `pawl run --standby` while its policy is missing.

use std::fs;

use pawl_fixtures::cli::{CliFixture, EXIT_USAGE, MEMORY_BACKEND};

const WAITING: &str = "waiting until the policy is created";

/// Returns a fixture with the policies `p` and `other`.
fn two_policies() -> CliFixture {
    let fixture = CliFixture::new(MEMORY_BACKEND);
    let other = fixture
        .read("policies/p.yaml")
        .replace("name: p", "name: other");
    fixture.write("policies/other.yaml", &other);
    fixture
}

fn rename(fixture: &CliFixture, from: &str, to: &str) {
    fs::rename(fixture.path(from), fixture.path(to)).unwrap();
}

#[test]
fn a_standby_outlasts_the_deletion_of_its_policy() {
    let fixture = two_policies();
    let _sidecar = fixture.start_sidecar(&[]);
    let (mut leader, _) = fixture.start_holder("--policy p k", "");
    let mut standby = fixture.run("--standby --policy p k", "true");
    standby.wait_for_output("waiting at position");

    rename(&fixture, "policies/p.yaml", "deleted");
    standby.wait_for_output(WAITING);
    fixture.touch("go");
    leader.assert_exit(0);

    rename(&fixture, "deleted", "policies/p.yaml");
    standby.assert_exit_with(0, "became the leader");
}

#[test]
fn a_standby_that_has_started_during_a_move_outlasts_the_deletion() {
    let fixture = two_policies();
    rename(&fixture, "policies/p.yaml", "deleted");
    let withdrawal = "{kind: Withdrawal, metadata: {name: p}}";
    fixture.write("policies/p.withdrawn.yaml", withdrawal);
    let _sidecar = fixture.start_sidecar(&[]);
    let mut standby = fixture.run("--standby --policy p k", "true");
    standby.wait_for_output("the policy p is moving");
    assert!(!standby.output().contains(".yaml"), "{}", standby.output());

    rename(&fixture, "policies/p.withdrawn.yaml", "withdrawn");
    standby.wait_for_output(WAITING);

    rename(&fixture, "deleted", "policies/p.yaml");
    standby.assert_exit(0);
}

#[test]
fn only_a_standby_waits_for_the_first_policy_of_its_sidecar() {
    let fixture = CliFixture::new(MEMORY_BACKEND);
    rename(&fixture, "policies/p.yaml", "deleted");
    let _sidecar = fixture.start_listening_sidecar(&[]);
    fixture
        .run("-w 1h k", "true")
        .assert_exit_with(EXIT_USAGE, "may be moving, deleted");

    let standbys = ["-", "p", "typo"].map(|policy| {
        let standby = fixture.run(&format!("--standby -q --policy={policy} k"), "true");
        standby.wait_for_output(WAITING);
        standby
    });

    rename(&fixture, "deleted", "policies/p.yaml");
    for (mut standby, code) in standbys.into_iter().zip([0, 0, EXIT_USAGE]) {
        standby.assert_exit(code);
    }
}

#[test]
fn a_standby_exits_if_its_policy_is_mistyped_or_ambiguous() {
    let fixture = two_policies();
    let _sidecar = fixture.start_sidecar(&[]);

    for policy in ["typo", "-"] {
        fixture
            .run(&format!("--standby --policy={policy} k"), "true")
            .assert_exit_with(EXIT_USAGE, "check --policy");
    }
}

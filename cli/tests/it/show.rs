//! The subcommands other than `run`.

use serde_json::Value;

use crate::support::{CliFixture, EXIT_LOST, EXIT_USAGE};

#[test]
fn who_and_list_show_the_holder() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    assert_eq!(
        fixture.pawl("who k").assert_exit(0),
        "k is free; waiters: 0\n"
    );

    let _holder = fixture.start_holder("--owner ann k", "echo $PAWL_FENCING_TOKEN > token");
    let who = fixture.pawl("who k").assert_exit(0);
    assert!(
        who.starts_with("k is held by ann (exclusive) since 20"),
        "{who}"
    );
    assert_eq!(fixture.key_state()["owner"], "ann");

    let list = fixture.pawl("list").assert_exit(0);
    let lines: Vec<&str> = list.lines().collect();
    assert!(
        lines[0].starts_with("KEY  OWNER  MODE       STATE  TOKEN"),
        "{list}"
    );
    assert!(
        lines[1].starts_with(&format!(
            "k    ann    exclusive  held   {}",
            fixture.wait_for_line("token")
        )),
        "{list}"
    );
    assert_eq!(lines[2..], ["leases: 1; waiters: 0"]);

    let list: Value =
        serde_json::from_str(&fixture.pawl("list --output json").assert_exit(0)).unwrap();
    assert_eq!(list["leases"][0]["key"], "k");
}

#[test]
fn fence_refuses_an_older_token_with_76() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();

    assert_eq!(
        fixture.pawl("fence k 42").assert_exit(0),
        "42 is the newest token of k\n"
    );
    assert!(
        fixture
            .pawl("fence k 43 -o json")
            .assert_exit(0)
            .contains("\"highest\":43")
    );

    fixture
        .pawl("fence k 42")
        .assert_exit_with(EXIT_LOST, "43 was presented before");
    fixture
        .pawl("fence k 0")
        .assert_exit_with(EXIT_USAGE, "fencingToken");
}

#[test]
fn completions_and_man_pages_list_the_options() {
    let fixture = CliFixture::new("");

    for shell in ["bash", "zsh", "fish"] {
        assert!(
            fixture
                .pawl(&format!("completions {shell}"))
                .assert_exit(0)
                .contains("standby")
        );
    }

    fixture.pawl("man .").assert_exit(0);
    assert!(fixture.read("pawl.1").contains("Exit codes"));
    assert!(fixture.read("pawl-run.1").contains("standby"));
    fixture
        .pawl("man none")
        .assert_exit_with(EXIT_USAGE, "cannot write to none");
}

//! The subcommands other than `run`.

use pawl_fixtures::cli::{
    CliFixture, EXIT_BUSY, EXIT_LOST, EXIT_UNAVAILABLE, EXIT_USAGE, MEMORY_BACKEND,
};
use rustix::process::Signal;
use serde_json::Value;

#[test]
fn who_and_list_show_the_holder() {
    let fixture = CliFixture::new(MEMORY_BACKEND);
    let _sidecar = fixture.start_listening_sidecar(&["--identity", "web-1"]);
    assert_eq!(
        fixture.pawl("who k").assert_exit(0),
        "k is free; callers waiting here: 0; sidecars in the backend's queue: 0\n"
    );

    let _holder = fixture.start_holder("--owner ann k", "echo $PAWL_FENCING_TOKEN > token");
    let who = fixture.pawl("who k").assert_exit(0);
    assert!(
        who.starts_with("k is held by ann on web-1 (exclusive) since 20"),
        "{who}"
    );
    assert_eq!(fixture.key_state()["owner"], "ann");
    assert_eq!(fixture.key_state()["host"], "web-1");
    fixture
        .run("-n k", "true")
        .assert_exit_with(EXIT_BUSY, "held by ann on web-1");

    let list = fixture.pawl("list").assert_exit(0);
    let lines: Vec<&str> = list.lines().collect();
    assert!(
        lines[1].starts_with("KEY  OWNER  MODE       STATE  TOKEN"),
        "{list}"
    );
    assert!(
        lines[2].starts_with(&format!(
            "k    ann    exclusive  held   {}",
            fixture.wait_for_line("token")
        )),
        "{list}"
    );
    assert!(
        lines[0].ends_with(" on web-1; leases: 1; waiters: 0"),
        "{list}"
    );
    assert!(lines[2].ends_with("stream"), "{list}");

    let waiter = fixture.run("--owner bob k", "true");
    waiter.wait_for_output("waiting");
    let list = fixture.pawl("list").assert_exit(0);
    assert!(list.contains("\nk            bob    exclusive  "), "{list}");

    let list: Value =
        serde_json::from_str(&fixture.pawl("list --output json").assert_exit(0)).unwrap();
    assert_eq!(list["policies"][0]["leases"][0]["key"], "k");
}

#[test]
fn an_ambiguous_or_unknown_policy_gets_the_names_of_all() {
    let fixture = CliFixture::new(MEMORY_BACKEND);
    let other = fixture
        .read("policies/p.yaml")
        .replace("name: p", "name: q");
    fixture.write("policies/q.yaml", &other);
    let _sidecar = fixture.start_sidecar(&[]);

    for args in ["list --all", "who k", "run k true", "list --policy typo"] {
        fixture
            .pawl(args)
            .assert_exit_with(EXIT_USAGE, "(policies: p, q); check --policy");
    }
}

#[test]
fn break_ends_only_the_lease_that_was_meant() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let refusal = fixture.pawl("break k --reason r -y").assert_exit(1);
    for text in ["k is free", "specify that with --policy"] {
        assert!(refusal.contains(text), "{refusal}");
    }

    let setup = |name| format!("echo $PAWL_FENCING_TOKEN > {name}; exec sleep 60");
    let mut first = fixture.run("-s k", &setup("first"));
    let token = fixture.wait_for_line("first");
    let mut second = fixture.run("-s k", &setup("second"));
    fixture.wait_for_line("second");

    for (args, code, text) in [
        ("-y", EXIT_USAGE, "select one with --token"),
        ("-y --token 1", 1, "no lease has token 1"),
        (&format!("--token {token}"), EXIT_USAGE, "add --yes"),
        (&format!("-y --token {token}"), 0, "broke the lease"),
    ] {
        fixture
            .pawl(&format!("break k --reason INC-7 {args}"))
            .assert_exit_with(code, text);
    }

    first.assert_exit_with(
        EXIT_LOST,
        "lost the lock on k: the lease was broken on request: INC-7",
    );
    assert!(second.is_running());
    second.signal(Signal::TERM);
    second.assert_killed_by(Signal::TERM);
}

#[test]
fn a_break_says_who_has_requested_it() {
    let (fixture, sidecar) = CliFixture::with_sidecar();
    let host = fixture.shell("uname -n").assert_exit(0);
    let signature = format!(" (requested by ann@{})", host.trim());

    let longest = "x".repeat(500);
    let from_plugin = "INC-8 (requested by bob@laptop)";
    for (key, reason, expected) in [
        ("a", "INC-7", format!("INC-7{signature}")),
        ("b", &longest, format!("xx{signature}")),
        ("c", from_plugin, format!("{from_plugin}\"")),
    ] {
        sidecar.acquire(&format!("-/{key}"), "");
        let command = format!("USER=ann pawl break -y --reason '{reason}' {key}");
        fixture.shell(&command).assert_exit(0);

        let line = sidecar.wait_for_log("breaking a lease on request");
        assert!(line.contains(&expected), "{line}");
    }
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

#[test]
fn the_default_owner_names_the_user_the_host_and_the_process() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let host = fixture.shell("uname -n").assert_exit(0);

    let mut wrapper = fixture.shell("LOGNAME=ann exec pawl run k pawl who k");

    let owner = format!("ann@{}:{}", host.trim(), wrapper.id().as_raw_nonzero());
    wrapper.assert_exit_with(0, &format!("k is held by {owner} "));
}

#[test]
fn only_subcommands_that_accept_backend_suggest_it() {
    let fixture = CliFixture::new("");

    for (subcommand, accepts) in [
        ("who k", true),
        ("list", false),
        ("break k --reason r", true),
    ] {
        for (option, code, advice) in [
            ("--connect 0", EXIT_UNAVAILABLE, "or --backend"),
            ("--set lease.ttl=1s", EXIT_USAGE, "add --backend"),
        ] {
            let output = fixture
                .pawl(&format!("{subcommand} {option}"))
                .assert_exit(code);
            assert_eq!(output.contains(advice), accepts, "{subcommand}: {output}");
        }
    }
}

/// The sidecar would drop an unescaped `#` and the rest of the key, without an error.
#[test]
fn every_subcommand_escapes_its_key() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let key = "/a#b?c%41&d+<\u{e4}>//";
    let output = |args: &str| fixture.pawl(&format!("{args} {key}")).assert_exit(0);

    fixture
        .run(&format!("--once-for v1 {key}"), "true")
        .assert_exit(0);
    output("who --occurrence v1");
    output("forget --all");
    let (mut holder, _) = fixture.start_holder(&format!("--once-for v1 {key}"), "");

    assert!(output("who").starts_with(&format!("{key} is held")));
    assert!(output("list").contains(key));
    output("break -y --reason r");
    holder.assert_exit(EXIT_LOST);
}

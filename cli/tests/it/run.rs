//! The options and exit codes of `pawl run`.

use pawl_fixtures::cli::{
    CliFixture, EXIT_BUSY, EXIT_UNAVAILABLE, EXIT_USAGE, MEMORY_BACKEND, TestProcess, pawl_binary,
};

#[test]
fn the_command_gets_its_arguments_and_environment_and_sets_the_exit_code() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();

    assert_eq!(
        fixture.pawl("run -n k -- echo $HOME ; -n *").assert_exit(0),
        "$HOME ; -n *\n"
    );
    fixture.run("-n k", "exit 7").assert_exit(7);
    // A command that is killed by a signal gives 128 plus the signal's number.
    fixture.run("-n k", "kill -USR1 $$").assert_exit(138);

    let line = "echo \"$PAWL_KEY\"; echo $PAWL_FENCING_TOKEN; pawl who -o json \"$PAWL_KEY\"";
    let output = fixture.run("/é//?%", line).assert_exit(0);
    let [variables, token, key_state] = output.lines().collect::<Vec<_>>()[..] else {
        panic!("{output}");
    };
    assert_eq!(variables, "/é//?%");
    assert!(
        key_state.contains(&format!("\"fencingToken\":{token},")),
        "{output}"
    );
}

#[test]
fn a_busy_key_exits_with_75_or_is_waited_for_beyond_max_wait() {
    let fixture = CliFixture::new(&format!("{MEMORY_BACKEND}, acquire: {{maxWait: 1ms}}"));
    let _sidecar = fixture.start_sidecar(&[]);
    let (mut holder, _) = fixture.start_holder("--owner ann k", "");

    let mut first = fixture.run("k", "echo first >> order");
    first.wait_for_output("waiting at position 1: k is held by ann on ");
    first.wait_for_output(" (exclusive) since 20");
    let mut second = fixture.run("-w 2h30m k", "echo second >> order");
    second.wait_for_output("waiting at position 2");

    fixture
        .pawl("run -n k -- true")
        .assert_exit_with(EXIT_BUSY, "held by ann");
    fixture.pawl("run -n -E 0 k -- false").assert_exit(0);
    assert_eq!(
        fixture
            .pawl("run -q -w 0.2 k -- true")
            .assert_exit(EXIT_BUSY),
        ""
    );

    fixture.touch("go");
    holder.assert_exit(0);
    assert_eq!(first.assert_exit(0).lines().count(), 1);
    second.assert_exit(0);
    assert_eq!(fixture.read("order"), "first\nsecond\n");
}

#[test]
fn shared_holders_run_together() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let _holder = fixture.start_holder("-s k", "");

    fixture.pawl("run -n -s k -- true").assert_exit(0);
    fixture.pawl("run -n k -- true").assert_exit(EXIT_BUSY);
}

#[test]
fn lines_that_were_written_for_flock_work() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let _reader = fixture.start_holder("-s /var/lock/a", "");

    assert_eq!(
        fixture.pawl("run -x k echo -s -- -w").assert_exit(0),
        "-s -- -w\n"
    );
    for (options, code) in [
        ("--timeout 0.05", EXIT_BUSY),
        ("-xw .05 -E 9", 9),
        ("-s -e --wait=.05 --verbose", EXIT_BUSY),
        ("--exclusive --shared --close", 0),
    ] {
        fixture
            .pawl(&format!("run {options} /var/lock/a true"))
            .assert_exit(code);
    }
}

#[test]
fn durations_take_days_fractions_and_any_number_of_digits() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();

    fixture
        .pawl("run -w 7d --ttl 060000ms --max-hold 1.5h k true")
        .assert_exit(0);
}

#[test]
fn empty_variables_count_as_unset() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();

    fixture
        .shell("PAWL_URL= PAWL_POLICY= PAWL_TOKEN_FILE= pawl run k -- true")
        .assert_exit(0);

    // Whatever listens on the default port, if anything, the address is not the empty path.
    let mut who = fixture.shell("PAWL_SOCKET= pawl who --connect 0 k");
    who.wait_for_exit();
    assert!(!who.output().contains("unix:"), "{}", who.output());
}

#[test]
fn a_script_without_an_interpreter_line_runs_with_any_c_library() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    fixture.write("source", "read line; echo $line $1; exit 3\n");

    // A released `pawl` uses musl, whose `execvp` does not fall back to the shell as glibc's does.
    fixture.write(
        "musl.c",
        "#include <unistd.h>
         int execvp(const char *file, char *const argv[]) { return execv(file, argv); }",
    );

    // Execute a copy. A child of another test may still have the original open for writing.
    fixture
        .shell("install source script && cc -shared -fPIC -o musl.so musl.c")
        .assert_exit(0);

    let line = "echo input | LD_PRELOAD=$PWD/musl.so pawl run k -- ./script argument";
    assert_eq!(fixture.shell(line).assert_exit(3), "input argument\n");
}

#[test]
fn the_command_inherits_the_callers_descriptors_and_the_lease() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let list = |prefix: &str| {
        let line = format!("{prefix} ls /proc/self/fd 7< /dev/null");
        fixture.shell(&line).assert_exit(0)
    };

    let without_pawl = list("");
    assert_eq!(list("pawl run -o k"), without_pawl);
    assert_eq!(
        list("pawl run k").lines().count(),
        without_pawl.lines().count() + 1
    );
}

#[test]
fn a_run_inside_a_run_of_the_same_key_exits_with_64() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();

    for line in [
        "run k -- pawl run k -- true",
        "run k pawl run other pawl run --policy - k true",
        "run -s é=1 pawl run -s é=1 true",
    ] {
        fixture
            .pawl(line)
            .assert_exit_with(EXIT_USAGE, "not re-entrant");
    }

    // A variable that has outlived its lease does not count, although the key is held again.
    let stale = fixture.pawl("run k printenv PAWL_HELD").assert_exit(0);
    let _holder = fixture.start_holder("k", "");
    let mut command = fixture.command(pawl_binary());
    command.env("PAWL_HELD", stale.trim());
    TestProcess::start(command.args(["run", "-w", "50ms", "k", "true"])).assert_exit(EXIT_BUSY);
}

#[test]
fn the_command_gets_no_variable_that_would_redirect_its_own_locks() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let list = "env | grep ^PAWL_ | grep -vE '^PAWL_(KEY|HELD|FENCING_TOKEN)=' | sort";

    for variables in ["", "PAWL_URL=unix:/a PAWL_POLICY=b PAWL_BACKEND=etcd://c"] {
        let print = |prefix: &str| {
            let line = format!("{variables} {prefix} {list}");
            fixture.shell(&line).assert_exit(0)
        };
        assert_eq!(print("pawl run --sidecar unix:api --policy p k"), print(""));
    }
}

#[test]
fn contradicting_variables_are_refused_unless_an_argument_chooses() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();

    for variables in [
        "PAWL_URL=unix:api PAWL_BACKEND=etcd://c",
        "PAWL_SET=keys.prefix=a",
    ] {
        fixture
            .shell(&format!("{variables} pawl run k true"))
            .assert_exit_with(EXIT_USAGE, "--sidecar");
        fixture
            .shell(&format!("{variables} pawl run --sidecar unix:api k true"))
            .assert_exit(0);
    }
}

#[test]
fn verbose_says_where_the_locks_are() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();

    fixture
        .pawl("run --verbose --sidecar unix:api --policy p k true")
        .assert_exit_with(0, "using the policy p of the sidecar at unix:api");
}

#[test]
fn a_private_sidecar_of_a_distant_version_is_refused() {
    let fixture = CliFixture::new("");
    let script = r#"read url; echo '{"version":"99.0.0","url":"unix:none/s"}'; read end"#;
    fixture.write("source", &format!("#!/bin/sh\n{script}\n"));

    // Execute a copy. A child of another test may still have the original open for writing.
    fixture.shell("install source pawl-sidecar").assert_exit(0);
    fixture
        .shell("cp $(command -v pawl) .; ./pawl who --backend etcd://a k")
        .assert_exit_with(EXIT_UNAVAILABLE, "is version `99.0.0`");
}

#[test]
fn a_bad_url_gives_one_message() {
    let output = CliFixture::new("")
        .pawl("run --backend postgres://db/app?colour=red k true")
        .assert_exit(EXIT_USAGE);

    assert!(output.starts_with("pawl: --backend"), "{output}");
    assert!(output.contains("parameter colour"), "{output}");
    assert_eq!(output.lines().count(), 1, "{output}");
}

#[test]
fn a_standby_reports_its_wait_once_and_then_its_token() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let _holder = fixture.start_holder("k", "");
    let mut standby = fixture.run("--standby k", "echo $PAWL_FENCING_TOKEN > token");
    standby.wait_for_output("waiting");

    fixture.touch("go");

    let output = standby.assert_exit(0);
    let token = fixture.wait_for_line("token");
    let expected = format!("pawl: became the leader of k, with token {token}");
    assert_eq!(output.lines().skip(1).collect::<Vec<_>>(), [expected]);
}

#[test]
#[ignore = "outlasts the interval of the progress messages"]
fn only_a_standby_does_not_repeat_its_progress_message() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let _holder = fixture.start_holder("k", "");
    let standby = fixture.run("--standby k", "true");
    standby.wait_for_output("waiting");

    let output = fixture.run("-w 11 k", "true").assert_exit(EXIT_BUSY);

    assert_eq!(output.matches("waiting").count(), 2, "{output}");
    assert_eq!(standby.output().lines().count(), 1);
}

#[test]
fn the_command_can_have_as_many_arguments_as_without_pawl() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    // Linux gives the arguments a quarter of the stack, and these fill 70 % of that. A small stack
    // keeps the test fast.
    let limit = "ulimit -s 2048";
    let arguments = "'' 1: $(seq -f f%07g.log 17500)";

    let line =
        format!(r#"{limit}; pawl run k sh -c 'echo $# "[$1]" $2 ${{17502}}' sh {arguments}"#);

    let output = fixture.shell(&line).assert_exit(0);
    assert_eq!(output, "17502 [] 1: f0017500.log\n");
}

//! Tests of `--backend`, with which `pawl` starts a sidecar of its own.

use std::{fs, process::Command};

use pawl_e2e::server::redis::RedisServer;
use pawl_fixtures::{
    cli::{
        CliFixture, EXIT_BUSY, EXIT_UNAVAILABLE, EXIT_USAGE, MEMORY_BACKEND, TestProcess,
        WORK_SCRIPT, daemon_script, find_helper, parse_pid, pawl_binary, process_state,
    },
    wait::wait_until,
};
use rustix::process::{Pid, Signal, kill_process};

use super::{servers::start_redis, terminal::spawn_terminal};

/// A fixture without a sidecar, and a Redis server.
struct Setup {
    fixture: CliFixture,
    url: String,
    redis: RedisServer,
}

impl Setup {
    fn new() -> Self {
        let (redis, _) = start_redis();
        let fixture = CliFixture::new(MEMORY_BACKEND);
        fs::create_dir(fixture.path("tmp")).unwrap();

        Self {
            fixture,
            url: redis.url(),
            redis,
        }
    }

    /// Builds `pawl ARGS`, in which `URL` stands for that of Redis.
    fn command(&self, args: &str) -> Command {
        let mut command = self.fixture.command(pawl_binary());
        command.env("TMPDIR", self.fixture.path("tmp"));
        command.args(args.replace("URL", &self.url).split(' '));
        command
    }

    fn run(&self, args: &str, line: &str) -> TestProcess {
        let args = format!("run --backend URL {args}");
        TestProcess::start(self.command(&args).args(["-c", line]))
    }

    fn assert_no_socket_is_left(&self) {
        assert_eq!(fs::read_dir(self.fixture.path("tmp")).unwrap().count(), 0);
    }
}

fn private_sidecar(wrapper: &TestProcess) -> Pid {
    find_helper(wrapper.id(), "--private").unwrap()
}

/// Platforms set these variables for every container.
#[test]
fn an_unsupported_trace_protocol_only_causes_a_warning() {
    let setup = Setup::new();
    let mut run = setup.command("run --backend URL k true");
    run.env("OTEL_EXPORTER_OTLP_ENDPOINT", "http://127.0.0.1:1");
    run.env("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc");
    run.env("PAWL_LOG_LEVEL", "warn");

    TestProcess::start(&mut run).assert_exit_with(0, "traces will not be exported");
}

#[test]
fn the_history_is_printed_only_on_request() {
    let setup = Setup::new();
    let output = setup.run("--once-for monday k", "exit 3").assert_exit(3);
    assert!(!output.contains("outcome"), "{output}");

    let mut run = setup.command("run --backend URL --once-for monday k true");
    run.env("PAWL_LOG_LEVEL", "error,pawl::history=info");
    let output = TestProcess::start(&mut run).assert_exit(0);
    assert_eq!(output.lines().count(), 1, "{output}");
    assert!(output.contains(r#"outcome="done""#), "{output}");
}

#[test]
fn a_waiter_names_the_server_and_the_prefix() {
    let setup = Setup::new();
    let mut holder = setup.run("--set keys.prefix=shop --owner ann k", WORK_SCRIPT);
    setup.fixture.wait_for_line("pid");
    let sidecar = private_sidecar(&holder);

    let mut who = setup.command("who --backend URL --set keys.prefix=shop k");
    TestProcess::start(&mut who).assert_exit_with(0, "k is held by ann");
    setup.run("-n k", "true").assert_exit(0);
    let mut who = setup.command("who --backend URL k");
    TestProcess::start(&mut who).assert_exit_with(0, "using redis at");

    // A flag adds to the variable, and does not replace it.
    let mut second = setup.command("run -n --backend URL --set lease.ttl=30s k true");
    TestProcess::start(second.env("PAWL_SET", "keys.prefix=shop")).assert_exit(EXIT_BUSY);

    let mut waiter = setup.run("--set keys.prefix=shop k", "true");
    waiter.wait_for_output(&format!("using redis at {}, keys.prefix shop", setup.url));

    setup.fixture.touch("go");
    assert_eq!(holder.assert_exit(0), "");
    assert_eq!(process_state(sidecar), None);
    waiter.assert_exit(0);
    setup.assert_no_socket_is_left();
}

#[test]
fn a_password_is_refused_in_an_argument_and_hidden_from_the_command() {
    let setup = Setup::new();
    let () = setup.redis.run(&["CONFIG", "SET", "requirepass", "s3cret"]);
    let url = setup.url.replace("//", "//:s3cret@");

    let mut refused =
        TestProcess::start(&mut setup.command(&format!("run --backend {url} k true")));
    let output = refused.assert_exit(EXIT_USAGE);
    assert!(output.contains("PAWL_BACKEND") && !output.contains("s3cret"));

    // The nested run would get NOAUTH if it did not share the sidecar.
    let line = format!("pawl run other true && {{ {WORK_SCRIPT}; }}");
    let mut command = setup.command("run k -c");
    let mut wrapper = TestProcess::start(command.arg(line).env("PAWL_BACKEND", &url));
    let work = parse_pid(&setup.fixture.wait_for_line("pid"));

    for process in [work, wrapper.guard(), private_sidecar(&wrapper)] {
        for file in ["cmdline", "environ"] {
            let path = format!("/proc/{}/{file}", process.as_raw_nonzero());
            assert!(
                !fs::read_to_string(&path).unwrap().contains("s3cret"),
                "{path}"
            );
        }
    }
    setup.fixture.touch("go");
    wrapper.assert_exit(0);
}

#[test]
fn the_argument_wins_over_all_variables() {
    let setup = Setup::new();
    let mut command = setup.command("run -w 0 --verbose --backend URL k true");
    command.envs([
        ("PAWL_URL", "unix:/none"),
        ("PAWL_POLICY", "other"),
        ("PAWL_BACKEND", "etcd://none"),
    ]);

    let location = format!(
        "pawl: using redis at {}, policy default/default\n",
        setup.url
    );
    assert_eq!(TestProcess::start(&mut command).assert_exit(0), location);
}

#[test]
fn a_job_may_clean_the_temporary_directory() {
    let setup = Setup::new();

    let line = "rm -r $TMPDIR/* && sleep 1.5";
    setup.run("--ttl 1s --once-for v1 k", line).assert_exit(0);

    setup.run("--once-for v1 k", "exit 1").assert_exit(0);
}

#[test]
fn the_crontab_line_runs_once_in_each_environment_and_skips_silently() {
    let setup = Setup::new();
    let docs = include_str!("../../../../docs/cron.md");
    let entry = docs
        .lines()
        .find_map(|line| line.strip_prefix("0 3 * * * /usr/local/bin/"));
    let line = entry.unwrap().replace("redis://cache", &setup.url);
    let line = line.replace("/opt/report", "echo ran");

    let staging = line.replace("production", "staging");
    let outputs = [&staging, &line, &line].map(|line| setup.fixture.shell(line).assert_exit(0));

    assert_eq!(outputs, ["ran\n", "ran\n", ""]);
}

#[test]
fn wrong_usage_is_explained() {
    let setup = Setup::new();
    for (args, text) in [
        (
            "run --backend memory k true",
            "cannot use the memory backend",
        ),
        ("run --backend URL --set lease.tl=1s k true", "lease.tl"),
        ("run --set lease.ttl=1s k true", "add --backend"),
        (
            "run --backend URL --policy jobs k true",
            "metadata.name=jobs",
        ),
        ("run --backend URL --sidecar unix:/s k true", "remove one"),
        ("list --backend URL", "has no leases"),
    ] {
        TestProcess::start(&mut setup.command(args)).assert_exit_with(EXIT_USAGE, text);
    }
    setup.assert_no_socket_is_left();
}

#[test]
fn the_lock_lasts_while_the_command_cleans_up_after_ctrl_c() {
    let setup = Setup::new();
    let mut wrapper = setup.run("k", &format!("trap 'echo > caught' INT; {WORK_SCRIPT}"));
    setup.fixture.wait_for_line("pid");

    wrapper.signal_group(Signal::INT);
    setup.fixture.wait_for_line("caught");
    setup.run("-n k", "true").assert_exit(EXIT_BUSY);

    setup.fixture.touch("go");
    wrapper.assert_exit(0);
}

/// With `tostop`, a terminal stops each background process of its session that writes to it.
#[test]
fn the_terminal_does_not_stop_a_sidecar_that_logs() {
    let setup = Setup::new();
    let line = format!(
        "stty tostop; PAWL_LOG_LEVEL=info pawl run --backend {} k true",
        setup.url
    );

    spawn_terminal(&setup.fixture, &line).assert_exit_with(0, "the parent process has finished");
}

/// This is how systemd stops a service.
#[test]
fn the_lock_lasts_while_the_command_cleans_up_after_term_to_every_process() {
    let setup = Setup::new();
    let mut wrapper = setup.run("k", &format!("trap 'echo > caught' TERM; {WORK_SCRIPT}"));
    setup.fixture.wait_for_line("pid");

    kill_process(private_sidecar(&wrapper), Signal::TERM).unwrap();
    wrapper.signal(Signal::TERM);
    setup.fixture.wait_for_line("caught");
    setup.run("-n k", "true").assert_exit(EXIT_BUSY);

    setup.fixture.touch("go");
    assert_eq!(wrapper.assert_exit(0), "");
    setup.run("-w 0.5 k", "true").assert_exit(0);
}

#[test]
fn an_unusable_temporary_directory_and_the_variables_of_a_server_do_no_harm() {
    let setup = Setup::new();
    for variable in [
        ("TMPDIR", format!("/{}", "x".repeat(100))),
        ("TMPDIR", "/deleted/by/a/job".into()),
        ("PAWL_LISTEN", "0.0.0.0:4600".into()),
    ] {
        let mut command = setup.command("run --backend URL k true");
        TestProcess::start(command.envs([variable])).assert_exit(0);
    }
}

/// Scripts that write secrets set this umask. Root could enter the directory with any mode.
#[test]
fn the_umask_does_not_close_the_directory_of_the_socket() {
    let setup = Setup::new();
    let line = format!(
        "umask 177; PAWL_BACKEND={} pawl run k -c 'stat -c %a $(dirname ${{PAWL_URL#unix:}})'",
        setup.url
    );

    assert_eq!(setup.fixture.shell(&line).assert_exit(0), "700\n");
}

/// Nothing ends the daemon, because the wrapper and the guard are killed together.
#[test]
fn the_sidecar_lives_exactly_as_long_as_the_work() {
    let setup = Setup::new();
    let wrapper = setup.run("k", &format!("{}\nexec sleep 60", daemon_script("")));
    setup.fixture.wait_for_line("pid");
    let (guard, sidecar) = (wrapper.guard(), private_sidecar(&wrapper));

    // Stop both first, so that neither can react to the other's death.
    for signal in [Signal::STOP, Signal::KILL] {
        wrapper.signal(signal);
        kill_process(guard, signal).unwrap();
    }
    setup.run("-n k", "true").assert_exit(EXIT_BUSY);

    setup.fixture.touch("go");
    wait_until("the sidecar exits", || process_state(sidecar).is_none());
    setup.run("-w 0.5 k", "true").assert_exit(0);
    setup.assert_no_socket_is_left();
}

#[test]
fn a_standby_does_not_wait_for_a_private_sidecar_that_has_died() {
    let setup = Setup::new();
    let mut wrapper = setup.run("--standby k", WORK_SCRIPT);
    setup.fixture.wait_for_line("pid");

    kill_process(private_sidecar(&wrapper), Signal::KILL).unwrap();
    wrapper.assert_exit_with(EXIT_UNAVAILABLE, "the private sidecar has exited");
    setup.assert_no_socket_is_left();
}

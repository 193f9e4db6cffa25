//! The option `--once-for`, with several sidecars or a server that hangs.

use pawl_fixtures::cli::{CliFixture, EXIT_BUSY, EXIT_LOST, WORK_SCRIPT};
use rustix::process::Signal;

use super::servers::start_redis;

#[test]
fn a_waiter_runs_after_a_failure_and_skips_after_a_success() {
    let (_redis, backend) = start_redis();
    let fixtures = [CliFixture::new(&backend), CliFixture::new(&backend)];
    let _sidecars = fixtures
        .each_ref()
        .map(|fixture| fixture.start_sidecar(&[]));
    let [local, remote] = &fixtures;

    let (mut failing, _) = local.start_holder("--once-for v1 k", "trap 'exit 3' TERM");
    remote
        .run("--once-for v1 -n k", "exit 1")
        .assert_exit_with(EXIT_BUSY, "is held by");

    let mut second = remote.run("--once-for v1 k", WORK_SCRIPT);
    second.wait_for_output("waiting");
    failing.signal(Signal::TERM);
    failing.assert_exit(3);
    remote.wait_for_line("pid");

    let waiters = fixtures
        .each_ref()
        .map(|fixture| fixture.run("--once-for v1 k", "exit 1"));
    for waiter in &waiters {
        waiter.wait_for_output("waiting");
    }

    remote.touch("go");
    second.assert_exit(0);
    for mut waiter in waiters {
        waiter.assert_exit_with(0, "already done");
    }
}

#[test]
fn a_command_that_exits_with_0_after_a_loss_leaves_no_mark() {
    let (_redis, backend) = start_redis();
    let local = CliFixture::new(&backend);
    let remote = CliFixture::new(&backend);
    let sidecar = local.start_sidecar(&[]);
    let _remote_sidecar = remote.start_sidecar(&[]);
    let (mut wrapper, _) = local.start_holder("--once-for v1 --ttl 2s k", "trap 'exit 0' TERM");

    sidecar.signal(Signal::TERM);
    wrapper.assert_exit_with(EXIT_LOST, "lost the lock");

    remote.run("--once-for v1 k", "exit 4").assert_exit(4);
}

#[test]
fn a_success_that_is_not_marked_in_time_exits_with_76() {
    let (redis, backend) = start_redis();
    let fixture = CliFixture::new(&backend);
    let _sidecar = fixture.start_sidecar(&[]);

    let line = format!("kill -STOP {}", redis.id());
    fixture
        .run("--once-for v1 --ttl 2s k", &line)
        .assert_exit_with(
            EXIT_LOST,
            "the command succeeded, but was not marked as done",
        );
}

#[test]
fn marking_is_retried_until_the_backend_responds() {
    let (redis, backend) = start_redis();
    let fixture = CliFixture::new(&backend);
    let _sidecar = fixture.start_sidecar(&[]);

    // Redis stays stopped for longer than the timeout of one request.
    let line = format!(
        "kill -STOP {0}; setsid sh -c 'sleep 2.5; kill -CONT {0}' &",
        redis.id()
    );
    fixture
        .run("--once-for v1 -o --ttl 30s k", &line)
        .assert_exit(0);

    fixture
        .run("--once-for v1 k", "exit 1")
        .assert_exit_with(0, "already done");
}

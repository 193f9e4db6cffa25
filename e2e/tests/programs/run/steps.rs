//! Tests of a lock across steps with `--backend`. `cli/tests/it/steps.rs` has the other cases.

use std::fs;

use pawl_fixtures::{
    cli::{CliFixture, EXIT_BUSY, EXIT_LOST, EXIT_USAGE, find_helper, process_state},
    wait::wait_until,
};
use rustix::process::{Signal, kill_process};

use super::servers::start_redis;

#[test]
fn a_private_sidecar_lasts_from_the_acquire_until_the_release() {
    let (redis, _) = start_redis();
    let fixture = CliFixture::new("");
    let backend = format!("--backend {}", redis.url());
    let try_run = || fixture.run(&format!("{backend} -n k"), "true");

    // The sidecar keeps logging when nobody reads its log any more.
    let lease = fixture.acquire(
        "PAWL_LOG_LEVEL=debug",
        &format!("{backend} --max-hold 1h k"),
    );
    let sidecar = find_helper(lease.holder, "--private").unwrap();
    lease.step("test -n \"$PAWL_FENCING_TOKEN\"").assert_exit(0);
    lease
        .step(&format!("pawl run {backend} k true"))
        .assert_exit_with(EXIT_USAGE, "not re-entrant");
    try_run().assert_exit(EXIT_BUSY);

    lease.release().assert_exit(0);

    assert_eq!(process_state(sidecar), None);
    try_run().assert_exit(0);
    let files = fs::read_dir(fixture.path("")).unwrap();
    assert_eq!(
        files
            .map(|file| file.unwrap().file_name())
            .collect::<Vec<_>>(),
        ["policies"]
    );
}

#[test]
fn a_step_shares_the_sidecar_instead_of_the_password_unless_it_has_another_backend() {
    let (redis, _) = start_redis();
    let () = redis.run(&["CONFIG", "SET", "requirepass", "s3cret"]);
    let variable = format!("PAWL_BACKEND={}", redis.url().replace("//", "//:s3cret@"));
    let fixture = CliFixture::new("");
    let lease = fixture.acquire(&variable, "--max-hold 1h k");

    let line = format!("{variable} pawl run --lease -c 'env; pawl run other true'");
    assert!(!lease.shell(&line).assert_exit(0).contains("s3cret"));

    lease
        .shell("PAWL_BACKEND=redis://other pawl run --lease -- printenv PAWL_BACKEND")
        .assert_exit_with(0, "redis://other");
    lease.release().assert_exit(0);
}

#[test]
fn a_running_step_keeps_the_private_sidecar_of_a_killed_holder() {
    let (redis, _) = start_redis();
    let fixture = CliFixture::new("");
    let backend = format!("--backend {}", redis.url());
    let lease = fixture.acquire("", &format!("{backend} --max-hold 1h --ttl 5s k"));
    let sidecar = find_helper(lease.holder, "--private").unwrap();
    let mut step = lease.start_work("rm -r pawl-*");

    lease.signal_holder(Signal::KILL);

    fixture
        .run(&format!("{backend} -w 6 k"), "true")
        .assert_exit(EXIT_BUSY);
    fixture.touch("go");
    step.assert_exit(0);
    wait_until("the sidecar exits", || process_state(sidecar).is_none());
    fixture.run(&format!("{backend} k"), "true").assert_exit(0);
}

#[test]
fn a_step_is_stopped_if_the_private_sidecar_is_killed_or_the_server_forgets_the_lock() {
    for is_sidecar_killed in [true, false] {
        let (redis, _) = start_redis();
        let fixture = CliFixture::new("");
        let lease = fixture.acquire("", &format!("--backend {} --max-hold 1h k", redis.url()));
        let mut step = lease.start_work("");

        if is_sidecar_killed {
            kill_process(
                find_helper(lease.holder, "--private").unwrap(),
                Signal::KILL,
            )
            .unwrap();
        } else {
            let () = redis.run(&["FLUSHALL"]);
        }

        step.assert_exit_with(EXIT_LOST, "lost the lock on k");
        lease
            .release()
            .assert_exit_with(EXIT_LOST, "lost the lock on k");
    }
}

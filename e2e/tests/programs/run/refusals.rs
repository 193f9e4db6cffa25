//! Tests that a run is not skipped for a key that a server keeps closed without a holder.

use pawl_fixtures::cli::{CliFixture, wait_until};

use super::servers::start_redis;

#[test]
fn nonblock_runs_the_job_after_a_lock_delay_which_who_reports() {
    let (_redis, backend) = start_redis();
    let spec = format!("{backend}, lease: {{ttl: 1s, lockDelay: 4s}}");
    let [local, remote] = [CliFixture::new(&spec), CliFixture::new(&spec)];
    let sidecar = local.start_sidecar(&[]);
    let _remote_sidecar = remote.start_sidecar(&[]);
    let _holder = local.start_holder("k", "");

    drop(sidecar);
    wait_until("the lock delay begins", || {
        remote.pawl("who k").assert_exit(0).contains("lock_delay")
    });

    remote.run("-n -E 0 k", "exit 4").assert_exit(4);
}

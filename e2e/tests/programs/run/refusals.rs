//! Tests of runs whose key is not granted, although it has no holder.

use std::time::Duration;

use pawl_e2e::server::redis::RedisServer;
use pawl_fixtures::{
    cli::{CliFixture, EXIT_UNAVAILABLE, now},
    wait::wait_until,
};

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

#[test]
fn a_server_that_refuses_writes_is_an_outage() {
    let (redis, backend) = start_redis();
    let fixture = CliFixture::new(&backend);
    let _sidecar = fixture.start_sidecar(&[]);
    fixture.run("k", "true").assert_exit(0);

    for (setting, reason) in [
        ("maxmemory", "memory"),
        ("min-replicas-to-write", "replicas"),
    ] {
        let _: String = redis.run(&["CONFIG", "SET", setting, "1"]);
        for args in ["--connect 1s k", "--connect 1s -j 2 k"] {
            let output = fixture.run(args, "true").assert_exit(EXIT_UNAVAILABLE);
            assert!(
                output.contains(reason) && !output.contains("is free"),
                "{output}"
            );
        }

        let mut patient = fixture.run("k", "true");
        patient.wait_for_output("retrying");
        let _: String = redis.run(&["CONFIG", "SET", setting, "0"]);
        patient.assert_exit(0);
    }
}

/// A full Redis still renews the gate and the last permit, which the waiters' own sidecar holds.
#[test]
fn all_waiters_for_permits_learn_that_the_server_refuses_writes() {
    let (redis, backend) = start_redis();
    let [here, other] = [(); 2].map(|()| CliFixture::new(&backend));
    let _sidecars = [&here, &other].map(|fixture| fixture.start_sidecar(&[]));
    let _last_permit = here.start_holder("k~1", "");
    let (mut first_permit, _) = other.start_holder("k", "");
    let mut waiters = ["position 1", "position 2"].map(|position| {
        let waiter = here.run("--connect 1s -j 2 k", "true");
        waiter.wait_for_output(position);
        waiter
    });

    let _: String = redis.run(&["CONFIG", "SET", "maxmemory", "1"]);
    other.touch("go");
    first_permit.assert_exit(0);

    for waiter in &mut waiters {
        waiter.assert_exit_with(EXIT_UNAVAILABLE, "memory");
    }
}

#[test]
fn a_wait_that_ends_during_an_outage_never_gives_the_conflict_exit_code() {
    for fault in [RedisServer::pause, RedisServer::kill] {
        let (redis, _) = start_redis();
        let fixture = CliFixture::new("");
        let backend = format!("--backend {}", redis.url());
        let _holder = fixture.start_holder(&format!("{backend} k"), "");
        let start = now();
        let mut waiter = fixture.run(&format!("{backend} -w 2 -E 0 k"), "true");
        waiter.wait_for_output("is held by");

        fault(&redis);

        waiter.assert_exit(EXIT_UNAVAILABLE);
        assert!(now() < start + Duration::from_secs(6));
    }
}

#[test]
fn a_caller_that_reads_the_output_does_not_wait_for_the_sidecars_drain() {
    let (redis, _) = start_redis();
    let fixture = CliFixture::new("");
    let backend = format!("--backend {}", redis.url());
    let _holder = fixture.start_holder(&format!("{backend} k"), "");
    let start = now();
    let mut caller = fixture.shell(&format!("pawl run {backend} -w 2 k true 2>&1 | cat"));
    caller.wait_for_output("is held by");

    redis.pause();

    caller.assert_exit(0);
    assert!(now() < start + Duration::from_secs(6));
}

#[test]
fn an_explicit_wait_outlasts_an_outage_of_the_backend() {
    let (redis, _) = start_redis();
    redis.kill();
    let options = "--set lease.ttl=1s -w 1h --connect 0";
    let args = format!("--backend {} {options} k", redis.url());
    let fixture = CliFixture::new("");
    let mut waiter = fixture.run(&args, "exit 4");
    waiter.wait_for_output("retrying");

    redis.restart();

    waiter.assert_exit(4);
}

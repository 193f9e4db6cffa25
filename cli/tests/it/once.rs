//! The options `--once`, `--keep` and `--min-hold`.

use std::time::Duration;

use rustix::process::Signal;

use crate::support::{Site, WORK, now, pid, redis, state, until};

#[test]
fn a_failure_leaves_no_mark_and_a_success_is_not_repeated() {
    let (site, _sidecar) = Site::running();

    site.run("--once k", "exit 3").exits(3);
    site.run("--once k", "kill -KILL $$").exits(137);
    site.pawl("run --once k -- ./none").exits(127);

    let token = site.run("--once k", "echo $PAWL_FENCING_TOKEN").exits(0);
    let output = site.run("--once k", "exit 1").exits(0);
    assert!(output.starts_with("pawl: k: already done "), "{output}");
    assert!(output.ends_with(&format!("token {token}")), "{output}");
    assert_eq!(site.run("--once -q -n -E 9 k", "exit 1").exits(0), "");

    // A run without `--once` ignores the mark.
    site.run("-n k", "exit 4").exits(4);
}

#[test]
fn a_waiter_runs_after_a_failure_and_finds_a_success_done() {
    let (_redis, backend) = redis();
    let sites = [Site::new(&backend), Site::new(&backend)];
    let _sidecars = sites.each_ref().map(|site| site.sidecar(&[]));
    let [here, there] = &sites;

    let (mut failing, _) = here.hold("--once k", "trap 'exit 3' TERM");
    there.run("--once -n k", "exit 1").fails(75, "is held by");

    let mut second = there.run("--once k", WORK);
    second.prints("waiting");
    failing.signal(Signal::TERM);
    failing.exits(3);
    there.line("pid");

    let waiters = sites.each_ref().map(|site| site.run("--once k", "exit 1"));
    for waiter in &waiters {
        waiter.prints("waiting");
    }

    there.touch("go");
    second.exits(0);
    for mut waiter in waiters {
        waiter.fails(0, "already done");
    }
}

#[test]
fn the_mark_waits_for_the_whole_group() {
    let (site, _sidecar) = Site::running();
    let wrapper = site.run("--once k", &format!("({WORK}) & exit 0"));
    let leader = pid(&site.line("pid"));
    until("the command ends", || state(leader).is_none());

    site.run("--once -w 200ms k", "exit 1").exits(75);

    wrapper.signal(Signal::KILL);
    site.run("--once k", "exit 4").exits(4);
}

#[test]
fn a_command_that_exits_with_0_after_a_loss_leaves_no_mark() {
    let (_redis, backend) = redis();
    let here = Site::new(&backend);
    let there = Site::new(&backend);
    let sidecar = here.sidecar(&[]);
    let _remote_sidecar = there.sidecar(&[]);
    let (mut wrapper, _) = here.hold("--once --ttl 2s k", "trap 'exit 0' TERM");

    sidecar.signal(Signal::TERM);
    wrapper.fails(76, "lost the lock");

    there.run("--once k", "exit 4").exits(4);
}

#[test]
fn a_command_that_exits_with_0_after_term_leaves_no_mark() {
    let (site, _sidecar) = Site::running();
    let (mut wrapper, _) = site.hold("--once k", "trap 'exit 0' TERM");

    wrapper.signal(Signal::TERM);
    wrapper.fails(76, "a signal asked it to end");

    site.run("--once k", "exit 4").exits(4);
}

#[test]
fn a_success_that_is_not_marked_in_time_is_76() {
    let (redis, backend) = redis();
    let site = Site::new(&backend);
    let _sidecar = site.sidecar(&[]);

    let line = format!("kill -STOP {}", redis.child.id());
    site.run("--once --ttl 2s k", &line)
        .fails(76, "the command succeeded, but was not marked as done");
}

#[test]
fn the_mark_is_repeated_until_the_backend_answers() {
    let (redis, backend) = redis();
    let site = Site::new(&backend);
    let _sidecar = site.sidecar(&[]);

    // Redis stays stopped for longer than the timeout of one request.
    let line = format!(
        "kill -STOP {0}; setsid sh -c 'sleep 2.5; kill -CONT {0}' &",
        redis.child.id()
    );
    site.run("--once --ttl 30s k", &line).exits(0);

    site.run("--once k", "exit 1").fails(0, "already done");
}

#[test]
fn a_mark_counts_for_the_time_in_keep() {
    let (site, _sidecar) = Site::running();
    let start = now();

    site.run("--once --keep 1s k", "true").exits(0);
    until("the job runs again", || {
        site.run("--once k", "exit 4").status().code() == Some(4)
    });

    assert!(now() >= start + Duration::from_secs(1));
}

#[test]
fn min_hold_keeps_the_key_after_pawl_has_ended() {
    let (site, _sidecar) = Site::running();

    site.run("--min-hold 1m long", "true").exits(0);
    site.run("-n long", "true").exits(75);

    let start = now();
    site.run("--min-hold 500ms short", "true").exits(0);
    site.run("short", "true").exits(0);
    assert!(now() >= start + Duration::from_millis(500));
}

//! Resource limits of the API. Everything is bounded, and reaching a limit must not lock out other
//! callers (invariant: Bounded resources).

use std::time::Duration;

use pawl_fixtures::{
    sidecar::{
        DEFAULT_POLICY, TestSidecar,
        raw::{RawConnection, format_request},
    },
    wait::wait_until,
};
use rustix::process::Signal;

use crate::owner_death::start_with_unix_socket;

/// Returns the sidecar's resident memory in bytes.
fn resident_bytes(sidecar: &TestSidecar) -> usize {
    const PAGE_BYTES: usize = 4096;

    let statm = std::fs::read_to_string(format!("/proc/{}/statm", sidecar.pid())).unwrap();
    let resident_pages: usize = statm.split(' ').nth(1).unwrap().parse().unwrap();
    resident_pages * PAGE_BYTES
}

/// Raises this process's limit of open files, because each connection that a test opens needs a
/// file descriptor.
fn raise_file_limit(count: u64) {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    let maximum = getrlimit(Resource::Nofile).maximum;
    assert!(
        maximum.is_none_or(|maximum| maximum >= count),
        "this test needs `ulimit -Hn` {count} or more"
    );

    setrlimit(
        Resource::Nofile,
        Rlimit {
            current: Some(count),
            maximum,
        },
    )
    .unwrap();
}

/// Node.js's `fetch` opens all of its connections before it sends a request, and reuses them.
#[test]
fn two_thousand_callers_lock_and_release_their_keys_at_once() {
    raise_file_limit(8_192);
    let sidecar = TestSidecar::start();
    let mut callers: Vec<_> = (0..2_000).map(|_| sidecar.connect()).collect();

    for (number, caller) in callers.iter_mut().enumerate() {
        let path = format!("/v1/locks/p/{number}");
        // A debug build on a busy machine cannot renew this many leases within the default ttl.
        caller.send(format_request("POST", &path, "", r#"{"ttl":"5m"}"#));
    }
    let grants = callers
        .iter_mut()
        .map(|caller| caller.read_response().json());
    let grants: Vec<_> = grants.collect();

    for (caller, grant) in callers.iter_mut().zip(grants) {
        let lease = format!("/v1/leases/{}", grant["leaseId"].as_str().unwrap());
        caller.send(format_request("DELETE", &lease, "", ""));
    }
    for caller in &mut callers {
        assert_eq!(caller.read_response().status, 204);
    }
}

/// This file limit allows 32 connections.
#[test]
fn only_the_oldest_idle_connections_are_closed_to_make_room() {
    let mut sidecar = start_with_file_limit("64:64");
    let version = format_request("GET", "/v1/version", "", "");
    let connect_and_call = |bytes: &str| {
        let mut connection = sidecar.connect();
        assert_eq!(connection.send(bytes).read_response().status, 200);
        connection
    };

    let accept = "Accept: text/event-stream\r\n";
    let acquire = format_request("POST", "/v1/locks/p/k", accept, r#"{"wait":"1m"}"#);
    let holder = connect_and_call(&acquire);
    let mut waiter = connect_and_call(&acquire);

    // Half a head that arrives with the previous request has no timeout, so it must count as idle.
    let mut idle = vec![connect_and_call(&format!("{version}GET /v1/ver"))];
    idle.extend((1..30).map(|_| connect_and_call(&version)));
    assert!(idle[0].is_silent_for(Duration::from_millis(50)));

    let _new = [(); 3].map(|()| connect_and_call(&version));
    let (evicted, kept) = idle.split_at_mut(3);
    evicted.iter_mut().for_each(RawConnection::assert_closed);
    for connection in kept {
        assert_eq!(connection.send(&version).read_response().status, 200);
    }

    drop(holder);
    waiter.read_until(b"event: granted");

    // The first eviction is logged, and those that follow it at once are not.
    let warning = sidecar.wait_for_log("closing idle connections");
    assert!(
        warning.contains("WARN") && warning.contains("limit=32"),
        "{warning}"
    );
    let log = sidecar.stop_and_read_log().join("\n");
    assert!(!log.contains("closing idle connections"), "{log}");
}

#[test]
#[ignore = "waits for the timeout of a write"]
fn a_caller_that_reads_no_response_is_disconnected() {
    let sidecar = start_with_unix_socket();
    let mut caller = RawConnection::connect_unix(&sidecar.socket_path());

    // The exception for a stream with a lease must end with that stream.
    let accept = "Accept: text/event-stream\r\n";
    caller.send(format_request(
        "POST",
        "/v1/locks/p/k",
        accept,
        r#"{"maxHold":"200ms"}"#,
    ));
    caller.read_until(b"event: lost");

    caller.send(format_request("GET", "/v1/version", "", "").repeat(2_000));
    std::thread::sleep(Duration::from_secs(8));
    assert!(caller.try_send("\r\n"));
    std::thread::sleep(Duration::from_secs(5));
    assert!(!caller.try_send("\r\n"));
}

#[test]
fn a_connection_gets_429_if_none_is_idle() {
    let sidecar = start_with_file_limit("64:64");
    let head = "Content-Length: 2\r\nExpect: 100-continue\r\n";
    let _sending = [(); 32].map(|()| {
        let mut connection = sidecar.connect();
        connection.send(format_request("POST", "/v1/locks/p/k", head, ""));
        assert_eq!(connection.read_response().status, 100);
        connection
    });

    let refusal = sidecar.connect().read_response();
    assert_eq!(refusal.problem_code(), "limit_reached");
}

/// Starts a sidecar with these soft and hard limits of open files.
fn start_with_file_limit(limits: &str) -> TestSidecar {
    TestSidecar::start_with(&[("p", DEFAULT_POLICY)], |command| {
        let program = command.get_program().to_owned();
        let args: Vec<_> = command.get_args().map(ToOwned::to_owned).collect();
        *command = std::process::Command::new("prlimit");
        command
            .arg(format!("--nofile={limits}"))
            .arg(program)
            .args(args);
    })
}

#[test]
fn a_low_soft_file_limit_is_raised() {
    let sidecar = start_with_file_limit("64:1024");
    sidecar.acquire("p/k", "");

    let mut waiting: Vec<_> = (0..200).map(|_| sidecar.connect()).collect();
    for connection in &mut waiting {
        connection.send(format_request(
            "POST",
            "/v1/locks/p/k",
            "",
            r#"{"wait":"1m"}"#,
        ));
    }
    wait_until("all callers are queued", || {
        sidecar.waiter_count("p") == 200
    });
}

/// Each list has about 600 kB, and none of the callers reads it.
#[test]
fn concurrent_lists_take_a_bounded_amount_of_memory() {
    let sidecar = start_with_unix_socket();
    let mut connection = sidecar.connect();
    for number in 0..1_000 {
        let path = format!("/v1/locks/p/{number:0>200}");
        assert_eq!(connection.call("POST", &path, "").status, 200);
    }

    let before = resident_bytes(&sidecar);
    let connect = |_| RawConnection::connect_unix(&sidecar.socket_path());
    let mut callers: Vec<_> = (0..200).map(connect).collect();
    for caller in &mut callers {
        caller.send(format_request("GET", "/v1/locks", "", ""));
    }

    let refusal = callers[199].read_response();
    assert_eq!(refusal.json()["reason"], "lists");
    let growth = resident_bytes(&sidecar).saturating_sub(before);
    assert!(growth < 24 << 20, "memory grew by {growth} B");
}

/// With a limit of 64 file descriptors, the sidecar must refuse the excess requests without
/// panicking or busy-looping, and still let finished work end.
#[test]
fn connections_beyond_the_file_limit_are_refused_until_there_is_room() {
    let sidecar = start_with_file_limit("64:64");
    sidecar.acquire("p/k", "");
    let run = sidecar.call("POST", "/v1/once/p/job", r#"{"occurrence":"a"}"#);
    let run = format!("/v1/leases/{}", run.json()["leaseId"].as_str().unwrap());
    let wait_request = format_request("POST", "/v1/locks/p/k", "", "{\"wait\":\"1m\"}");

    let mut waiting: Vec<RawConnection> = Vec::new();
    let mut refused = 0;
    for _ in 0..100 {
        let mut connection = sidecar.connect();
        connection.try_send(&wait_request);

        let mut is_queued = false;
        wait_until("the caller is queued or refused", || {
            let key = sidecar.call("GET", "/v1/locks/p/k", "").json();
            is_queued = key["waiters"] == waiting.len() + 1;
            is_queued || !connection.is_silent_for(Duration::from_millis(1))
        });
        if is_queued {
            waiting.push(connection);
        } else {
            refused += 1;
        }
    }
    assert!(
        refused > 50 && waiting.len() >= 16,
        "{refused} refused, {} waiting",
        waiting.len()
    );

    let response = sidecar.call("POST", "/v1/locks/p/other", "");
    assert_eq!(
        (response.status, &*response.problem_code()),
        (429, "limit_reached")
    );
    assert_eq!(response.json()["reason"], "connections");

    // The sidecar finds all of these connections at once.
    sidecar.signal(Signal::STOP);
    let _idle = [(); 8].map(|()| sidecar.connect());
    let mut inspection = sidecar.connect();
    assert!(inspection.try_send(format_request("GET", "/v1/locks/p/job", "", "")));
    sidecar.signal(Signal::CONT);
    assert_eq!(inspection.read_response().status, 200);

    assert_eq!(
        sidecar.call("POST", &format!("{run}/renew"), "").status,
        200
    );
    assert_eq!(
        sidecar
            .call("DELETE", &format!("{run}?done=true"), "")
            .status,
        204
    );

    waiting.clear();
    wait_until("connections are accepted again", || {
        let mut connection = sidecar.connect();
        connection.try_send(format_request("GET", "/v1/locks/p", "", ""))
            && connection
                .try_read_response()
                .is_some_and(|response| response.status == 200)
    });

    // Returns the sidecar's CPU time (`utime` plus `stime`), in clock ticks of 10 ms.
    let cpu_ticks = || {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", sidecar.pid())).unwrap();
        let fields: Vec<u64> = stat
            .rsplit(')')
            .next()
            .unwrap()
            .split_whitespace()
            .skip(11)
            .take(2)
            .map(|n| n.parse().unwrap())
            .collect();
        fields[0] + fields[1]
    };

    let before = cpu_ticks();
    std::thread::sleep(Duration::from_secs(1));
    assert!(cpu_ticks() - before < 50, "the sidecar is in a busy loop");
}

#[test]
fn exceeding_max_waiters_or_max_held_is_429() {
    let policy = DEFAULT_POLICY.replace("keys: {", "keys: {maxWaiters: 2, ");
    let narrow = DEFAULT_POLICY.replace("keys: {", "keys: {maxHeld: 2, ");
    let sidecar = TestSidecar::start_with(&[("p", &policy), ("narrow", &narrow)], |_| ());

    sidecar.acquire("p/k", "");
    let mut waiting = [sidecar.connect(), sidecar.connect()];
    for connection in &mut waiting {
        connection.send(format_request(
            "POST",
            "/v1/locks/p/k",
            "",
            "{\"wait\":\"1m\"}",
        ));
    }
    wait_until("both callers are queued", || sidecar.waiter_count("p") == 2);

    let response = sidecar.call("POST", "/v1/locks/p/k", "{\"wait\":\"1m\"}");
    assert_eq!(
        (response.status, &*response.problem_code()),
        (429, "limit_reached")
    );
    assert_eq!(
        (
            response.json()["reason"].as_str(),
            response.json()["limit"].as_u64()
        ),
        (Some("max_waiters"), Some(2))
    );
    assert!(response.header("retry-after").is_some());

    sidecar.acquire("narrow/a", "");
    sidecar.acquire("narrow/b", "");
    let response = sidecar.call("POST", "/v1/locks/narrow/c", "");
    assert_eq!(
        (response.status, response.json()["reason"].as_str()),
        (429, Some("max_held"))
    );
}

/// The target is at most 12 KB for each of 10,000 waiters. This test measures it with 1,000.
#[test]
fn a_waiter_costs_less_than_12_kb() {
    raise_file_limit(8_192);
    let sidecar = TestSidecar::start();
    sidecar.acquire("p/k", "{\"ttl\":\"5m\"}");
    let wait_request = format_request(
        "POST",
        "/v1/locks/p/k",
        "User-Agent: test\r\nAccept: */*\r\n",
        "{\"wait\":\"1m\"}",
    );

    let before = resident_bytes(&sidecar);
    let waiting: Vec<RawConnection> = (0..1_000)
        .map(|_| {
            let mut connection = sidecar.connect();
            connection.send(&wait_request);
            connection
        })
        .collect();
    wait_until("all callers are queued", || {
        sidecar.waiter_count("p") == 1_000
    });

    let bytes_per_waiter = resident_bytes(&sidecar).saturating_sub(before) / 1_000;
    assert!(bytes_per_waiter < 12 * 1024, "{bytes_per_waiter} B");

    drop(waiting);
    wait_until("the queue is empty", || sidecar.waiter_count("p") == 0);
}

/// After 100,000 distinct keys, neither memory usage nor the number of metric series may have kept
/// growing.
#[test]
#[ignore = "locks 100,000 keys"]
fn many_distinct_keys_leave_nothing_behind() {
    let sidecar = TestSidecar::start();
    let count_series = || {
        RawConnection::connect(sidecar.admin)
            .call("GET", "/metrics", "")
            .body
            .lines()
            .count()
    };
    // Acquires and releases 50,000 keys, in pipelined batches of 500.
    let cycle = |first_key: u32| {
        let mut connection = sidecar.connect();
        for n in (first_key..first_key + 50_000).step_by(500) {
            let acquires: String = (n..n + 500)
                .map(|n| format_request("POST", &format!("/v1/locks/p/key/{n}"), "", ""))
                .collect();
            connection.send(acquires);

            let releases: String = (0..500)
                .map(|_| {
                    format!(
                        "/v1/leases/{}",
                        connection.read_response().json()["leaseId"]
                            .as_str()
                            .unwrap()
                    )
                })
                .map(|path| format_request("DELETE", &path, "", ""))
                .collect();
            connection.send(releases);
            for _ in 0..500 {
                assert_eq!(connection.read_response().status, 204);
            }
        }
    };

    // The first cycle warms up the allocator and the metrics.
    cycle(0);
    let bytes_before = resident_bytes(&sidecar);
    let series_before = count_series();

    cycle(50_000);
    let growth = resident_bytes(&sidecar).saturating_sub(bytes_before);
    assert!(growth < 16 << 20, "memory grew by {growth} B");
    assert_eq!(count_series(), series_before);
}

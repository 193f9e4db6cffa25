//! A sidecar whose log is read more slowly than it is written. `pawl_kit` tests the log's queue.

use std::{
    io::Read as _,
    net::SocketAddr,
    os::unix::net::UnixStream,
    process::Stdio,
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

use pawl_fixtures::{
    demo::{ChildGuard, free_port},
    sidecar::{raw::RawConnection, sidecar_command},
    wait::wait_until,
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

fn lease_path(grant: &Value) -> String {
    format!("/v1/leases/{}", grant["leaseId"].as_str().unwrap())
}

#[test]
fn a_slow_reader_of_the_log_stops_no_lock_and_is_told_of_the_gap() {
    /// The reader's pace, and for how long it keeps it.
    const PAGE_INTERVAL: Duration = Duration::from_millis(80);
    const MAX_SLOW_PAGES: usize = 750;

    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("socket");
    let mut command = sidecar_command();
    command.args(["--backend", "memory", "--log-level", "debug"]);
    let admin = SocketAddr::from(([127, 0, 0, 1], free_port()));
    command.args(["--listen", "127.0.0.1:0", "--admin", &admin.to_string()]);
    command
        .args(["--log-format", "json", "--socket"])
        .arg(&socket);
    let mut process = ChildGuard(command.stderr(Stdio::piped()).spawn().unwrap());

    let mut pipe = process.0.stderr.take().unwrap();
    let (speed_up, is_slow) = mpsc::channel::<()>();
    let reader = thread::spawn(move || {
        let mut log = Vec::new();
        let mut pages = 0..MAX_SLOW_PAGES;
        while is_slow.recv_timeout(PAGE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            assert!(pages.next().is_some(), "the queue was not full in time");
            (&mut pipe).take(4096).read_to_end(&mut log).unwrap();
        }
        pipe.read_to_end(&mut log).unwrap();
        String::from_utf8(log).unwrap()
    });

    wait_until("the socket", || UnixStream::connect(&socket).is_ok());
    let mut connection = RawConnection::connect_unix(&socket);
    let held = connection.call("POST", "/v1/locks/-/held", "").json();

    let path = format!("/v1/locks/-/{}", "k".repeat(250));
    let body = json!({"owner": "o".repeat(120)}).to_string();
    let has_dropped_lines = || {
        let metrics = RawConnection::connect(admin).call("GET", "/metrics", "");
        !metrics.body.contains("\npawl_log_lines_dropped_total 0\n")
    };
    loop {
        for _ in 0..500 {
            let grant = connection.call("POST", &path, &body).json();
            let released = connection.call("DELETE", &lease_path(&grant), "");
            assert_eq!(released.status, 204);
        }
        if has_dropped_lines() || reader.is_finished() {
            break;
        }
    }
    assert_eq!(connection.call("GET", &lease_path(&held), "").status, 200);
    connection.call("DELETE", &lease_path(&held), "");

    drop(speed_up);
    kill_process(Pid::from_child(&process.0), Signal::TERM).unwrap();
    let log = reader.join().unwrap();
    let mut lines = log.lines().map(|line| line.parse::<Value>().unwrap());
    assert!(lines.any(|line| line["dropped"].as_u64() > Some(0)));
}

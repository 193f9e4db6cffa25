//! Tests that the sidecar's clock counts the time that the machine was suspended (invariant: Local
//! deadlines).

use std::{env, fs, process::Command, time::Duration};

use pawl_kit::clock::Clock;

/// Marks the child process inside the time namespace.
const IN_NAMESPACE_ENV: &str = "PAWL_OWN_CLOCK";

/// A test cannot suspend the machine. Instead, it runs itself again in a time namespace whose boot
/// clock is a day ahead of the monotonic clock, as after a day's suspension.
#[test]
fn time_spent_suspended_counts() {
    if env::var_os(IN_NAMESPACE_ENV).is_some() {
        let uptime = fs::read_to_string("/proc/uptime").unwrap();
        let uptime = Duration::from_secs_f64(uptime.split(' ').next().unwrap().parse().unwrap());
        let now = Duration::from_nanos(Clock::system().now().as_nanos());

        assert!(uptime > Duration::from_hours(24), "{uptime:?}");
        assert!(now.abs_diff(uptime) < Duration::from_secs(2), "{now:?}");
        return;
    }

    let output = Command::new("unshare")
        .args(["--user", "--map-root-user", "--time", "--boottime", "86400"])
        .arg(env::current_exe().unwrap())
        .arg("suspend::time_spent_suspended_counts")
        .env(IN_NAMESPACE_ENV, "1")
        .output()
        .unwrap();

    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(stdout.contains("1 passed"), "{output:?}");
}

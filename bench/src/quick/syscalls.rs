//! Counts the system calls of a cycle with strace.

use std::{fs, process::Stdio, time::Duration};

use pawl_e2e::{server::redis::RedisServer, sidecar::SidecarProcess};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::NamedTempFile;
use tokio::{process::Command, time::sleep};

use super::key_variants;
use crate::{Error, api_client::ApiClient, cases::redis_spec, cycles::CycleRunner};

const CYCLES: u32 = 5_000;

/// Counts the sidecar's system calls per cycle, with fresh keys and with the same key.
pub(super) async fn count(redis: &RedisServer) -> Result<[f64; 2], Error> {
    let sidecar = SidecarProcess::start(&redis_spec(redis.port())).await;
    let mut client = ApiClient::connect_to(&sidecar).await?;

    let mut counts = [0.0; 2];
    for (count, key) in counts.iter_mut().zip(key_variants("calls")) {
        client.run(100, key).await?;

        let output = NamedTempFile::new()?;
        let mut strace = Command::new("strace")
            .args(["-f", "-c", "-p", &sidecar.pid().to_string(), "-o"])
            .arg(output.path())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| format!("strace: {error}"))?;
        wait_until_traced(sidecar.pid()).await?;

        client.run(CYCLES, key).await?;

        // strace writes its summary when it is interrupted.
        let process = strace.id().map(u32::cast_signed).and_then(Pid::from_raw);
        kill_process(process.ok_or("strace has ended")?, Signal::INT)?;
        strace.wait().await?;
        *count = parse_total_calls(&fs::read_to_string(output.path())?)? / f64::from(CYCLES);
    }
    Ok(counts)
}

/// Waits until strace has attached to every thread. `TracerPid` in `/proc/<pid>/task/<tid>/status`
/// is 0 while there is no tracer (proc(5)).
async fn wait_until_traced(pid: i32) -> Result<(), Error> {
    for _ in 0..500 {
        let mut tasks = fs::read_dir(format!("/proc/{pid}/task"))?;
        let is_traced = tasks.all(|task| {
            let status = task.and_then(|task| fs::read_to_string(task.path().join("status")));
            status.is_ok_and(|status| !status.contains("TracerPid:\t0\n"))
        });
        if is_traced {
            return Ok(());
        }
        sleep(Duration::from_millis(10)).await;
    }
    Err("strace may not trace the sidecar: it needs the capability SYS_PTRACE".into())
}

/// Parses the number of calls from the summary's last line, such as `100.00 0.012 5 2400 12 total`.
/// The errors column may be empty.
fn parse_total_calls(summary: &str) -> Result<f64, Error> {
    let line = summary.lines().find(|line| line.ends_with(" total"));
    let calls = line.and_then(|line| line.split_whitespace().nth(3));
    let calls = calls.ok_or_else(|| format!("strace printed no total: {summary}"))?;
    Ok(calls.parse()?)
}

#[cfg(test)]
mod tests {
    use super::parse_total_calls;

    #[test]
    fn reads_the_total_with_and_without_errors() {
        let head = "% time     seconds  usecs/call     calls    errors syscall\n";
        let with = format!("{head}100.00    0.000311           2       120         7 total\n");
        let without = format!("{head}100.00    0.000311           2       120           total\n");

        for summary in [with, without] {
            assert!((parse_total_calls(&summary).unwrap() - 120.0).abs() < 1e-9);
        }
        assert!(parse_total_calls(head).is_err());
    }
}

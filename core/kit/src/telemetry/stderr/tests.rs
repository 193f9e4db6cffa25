//! Tests with a child process, whose log has a fast reader, a slow one, or none.

use std::{
    env,
    io::{BufRead as _, BufReader, PipeReader, Read as _},
    process::{Child, Command, Stdio},
    sync::mpsc,
};

use super::*;
use crate::{
    crash, daemon,
    telemetry::TelemetryOptions,
    watchdog::{EX_STUCK, Watchdog},
};

/// Tells [`child`] how many lines to log, how long they are, and how to exit.
const PLAN_ENV_VAR: &str = "PAWL_TEST_LOG";

/// Each way to exit, with its code and its last words.
const EXITS: [(&str, u8, &str); 4] = [
    ("error", 1, "the daemon has failed"),
    ("exit", 3, "giving up"),
    ("panic", crash::EX_PANIC, "a bug"),
    ("block", EX_STUCK, "the event loop is blocked"),
];

/// Lines of this size do not fit into one page of a pipe.
const LONG_LINE_BYTES: usize = 10_000;
/// That many long lines are twice what the queue holds.
const FLOOD_LINES: usize = 2 * MAX_QUEUED_BYTES / LONG_LINE_BYTES;

#[tokio::test]
#[ignore = "the tests below run it in a child process"]
async fn child() {
    let Ok(plan) = env::var(PLAN_ENV_VAR) else {
        return;
    };
    let [count, size, exit] = plan.split(' ').collect::<Vec<_>>().try_into().unwrap();
    let options = TelemetryOptions {
        service: "pawl-test",
        version: "1",
        format: LogFormat::Text,
        filter: "info".parse().unwrap(),
    };

    let work = async {
        let padding = "x".repeat(size.parse().unwrap());
        for number in 0..count.parse::<usize>().unwrap() {
            tracing::info!("{padding} number={number}");
        }
        assert!(QUEUE.lock().bytes <= MAX_QUEUED_BYTES);
        println!("counted={}", DROPPED_LINES.get());

        match exit {
            "exit" => {
                tracing::error!("giving up");
                daemon::exit(3)
            }
            "panic" => panic!("a bug"),
            "block" => {
                let _watchdog = Watchdog::start(Duration::from_millis(10)).unwrap();
                thread::sleep(Duration::from_mins(1));
            }
            _ => {}
        }
        Err("the daemon has failed")
    };
    crash::exit_on_panic();
    let _ = daemon::run(&options, work).await;
    // Unlike `daemon::exit`, this writes no queued line.
    std::process::exit(1);
}

/// A running [`child`], which is killed on drop.
struct Logger(Child);

impl Logger {
    /// Starts a child, and returns it with its log.
    fn start(count: usize, size: usize, exit: &str, is_blocking: bool) -> (Self, PipeReader) {
        let (reader, writer) = io::pipe().unwrap();
        rustix::io::ioctl_fionbio(&writer, !is_blocking).unwrap();

        let child = Command::new(env::current_exe().unwrap())
            .args(["stderr::tests::child", "--ignored", "--nocapture"])
            .env_clear()
            .env(PLAN_ENV_VAR, format!("{count} {size} {exit}"))
            .stdout(Stdio::piped())
            .stderr(writer)
            .spawn();
        (Self(child.unwrap()), reader)
    }

    /// Waits until the child has logged its lines, and returns its metric of dropped ones.
    fn wait_until_logged(&mut self) -> usize {
        let output = BufReader::new(self.0.stdout.take().unwrap());
        let (sender, counts) = mpsc::channel();
        thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                if let Some(count) = field(&line, "counted=") {
                    sender.send(count).unwrap();
                }
            }
        });

        let count = counts.recv_timeout(Duration::from_mins(1));
        count.expect("logging should not wait for the reader")
    }

    fn exit_code(&mut self) -> u8 {
        self.0.wait().unwrap().code().unwrap().try_into().unwrap()
    }
}

impl Drop for Logger {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn field(line: &str, name: &str) -> Option<usize> {
    Some(line.rsplit_once(name)?.1.parse().unwrap())
}

/// Asserts that each of `count` lines is either in the log, in order, or counted at its place.
/// Returns how many were dropped.
fn assert_all_accounted_for(log: &str, count: usize) -> usize {
    let (mut next, mut dropped) = (0, 0);
    for line in log.lines() {
        if let Some(gap) = field(line, "dropped=") {
            next += gap;
            dropped += gap;
        } else if let Some(number) = field(line, "number=") {
            assert_eq!(number, next);
            next += 1;
        }
    }

    assert_eq!(next, count);
    dropped
}

#[test]
fn a_burst_loses_no_line() {
    const COUNT: usize = 20_000;
    for is_blocking in [true, false] {
        let (_logger, log) = Logger::start(COUNT, 100, "error", is_blocking);

        let log = io::read_to_string(log).unwrap();
        assert_eq!(assert_all_accounted_for(&log, COUNT), 0);
    }
}

#[test]
fn a_log_that_nobody_reads_holds_up_neither_the_work_nor_any_exit() {
    let start =
        |(exit, ..): (&str, u8, &str)| Logger::start(FLOOD_LINES, LONG_LINE_BYTES, exit, true);

    for ((mut logger, _log), (exit, code, _)) in EXITS.map(start).into_iter().zip(EXITS) {
        assert!(logger.wait_until_logged() > FLOOD_LINES / 3, "{exit}");
        assert_eq!(logger.exit_code(), code, "{exit}");
    }
}

/// At this rate, the whole queue would take 20 s.
#[test]
fn a_slow_reader_gets_the_last_words_and_the_number_of_missing_lines() {
    let check = |(exit, code, last_words): (&str, u8, &str)| {
        let (mut logger, mut pipe) = Logger::start(FLOOD_LINES, LONG_LINE_BYTES, exit, true);
        let mut log = Vec::new();
        while (&mut pipe).take(4096).read_to_end(&mut log).unwrap() > 0 {
            thread::sleep(Duration::from_millis(20));
        }

        let log = String::from_utf8(log).unwrap();
        assert!(log.lines().last().unwrap().contains(last_words), "{exit}");
        assert!(assert_all_accounted_for(&log, FLOOD_LINES) > 0, "{exit}");
        assert_eq!(logger.exit_code(), code, "{exit}");
    };

    thread::scope(|scope| {
        for exit in EXITS {
            scope.spawn(move || check(exit));
        }
    });
}

//! Makes a panic end the process once the log is written, without a core dump.

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    panic, thread,
};

use rustix::process::{Resource, Rlimit, setrlimit};

use crate::daemon;

/// The exit code after a panic, which is also that of a Rust program whose main thread panics.
pub const EX_PANIC: u8 = 101;

/// From now on, a panic on any thread prints its message and location, and then exits with
/// [`EX_PANIC`]. No destructor runs, so nothing is released on the basis of a corrupt state.
///
/// The process's memory has passwords, so this also sets the limit on core dumps to zero. A handler
/// in `core_pattern` may ignore that limit (core(5)), so a panic exits before it can abort.
pub fn exit_on_panic() {
    let no_dumps = Rlimit {
        current: Some(0),
        maximum: Some(0),
    };
    // Lowering a limit cannot fail.
    let _ = setrlimit(Resource::Core, no_dumps);

    // The default hook would overtake the log's queue, and could wait for its reader for ever.
    panic::set_hook(Box::new(|info| {
        let thread = thread::current();
        let name = thread.name().unwrap_or("<unnamed>");
        let backtrace = Backtrace::capture();

        daemon::print_error(&match backtrace.status() {
            BacktraceStatus::Captured => format!("thread '{name}' {info}\n{backtrace}"),
            _ => format!("thread '{name}' {info}\n"),
        });
        daemon::exit(EX_PANIC);
    }));
}

#[cfg(test)]
mod tests {
    use std::{env, process::Command};

    use rustix::process::getrlimit;

    use super::*;

    /// The test runs itself again, with this variable, as the process that panics.
    const CHILD_ENV_VAR: &str = "PAWL_TEST_PANIC";

    #[test]
    fn a_panic_on_any_thread_is_printed_and_ends_the_process() {
        if env::var_os(CHILD_ENV_VAR).is_some() {
            exit_on_panic();
            let limit = getrlimit(Resource::Core).maximum;
            let _ = thread::spawn(move || panic!("the limit is {limit:?}")).join();
            return;
        }

        let output = Command::new(env::current_exe().unwrap())
            .args(["crash::tests::", "--nocapture"])
            .env(CHILD_ENV_VAR, "1")
            .output()
            .unwrap();

        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(EX_PANIC.into()), "{stderr}");
        assert!(stderr.contains("src/crash.rs:") && stderr.contains("the limit is Some(0)"));
    }
}

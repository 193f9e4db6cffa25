//! Writes log lines to standard error, without waiting for a reader that has stalled.
//!
//! The event loop writes its own lines. If a full pipe could block it, a stalled log collector
//! would stop the renewal of all leases.

use std::{
    io::{self, Write},
    sync::atomic::{AtomicU64, Ordering},
};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::LogFormat;

/// How long a line waits for the reader. Once one was dropped, the next ones do not wait at all.
const MAX_WAIT: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 100_000_000,
};

/// Standard error. Each write must be one line, which is dropped if there is no room for it.
#[derive(Debug)]
pub(super) struct LossyStderr {
    format: LogFormat,
    /// The number of lines that were dropped since the last one that was written.
    dropped: AtomicU64,
}

impl LossyStderr {
    pub(super) const fn new(format: LogFormat) -> Self {
        Self {
            format,
            dropped: AtomicU64::new(0),
        }
    }

    /// Returns the line that reports a gap. The subscriber cannot format it, because it is in the
    /// middle of another event.
    fn describe_gap(&self, dropped: u64) -> String {
        let message = "dropped log lines, because standard error was not read";
        match self.format {
            LogFormat::Text => format!("WARN {message} dropped={dropped}\n"),
            LogFormat::Json => {
                format!("{{\"level\":\"WARN\",\"message\":\"{message}\",\"dropped\":{dropped}}}\n")
            }
        }
    }
}

impl Write for &LossyStderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut stderr = io::stderr().lock();
        let dropped = self.dropped.swap(0, Ordering::Relaxed);
        let timeout = if dropped == 0 {
            MAX_WAIT
        } else {
            Timespec::default()
        };

        // A pipe that is writable has room for a page, which is more than a line.
        let mut descriptors = [PollFd::new(&stderr, PollFlags::OUT)];
        if rustix::io::retry_on_intr(|| poll(&mut descriptors, Some(&timeout))) == Ok(0) {
            self.dropped.store(dropped + 1, Ordering::Relaxed);
        } else if dropped == 0 {
            stderr.write_all(line)?;
        } else {
            stderr.write_all(&[self.describe_gap(dropped).as_bytes(), line].concat())?;
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

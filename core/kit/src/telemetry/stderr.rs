//! Writes log lines to standard error, on a thread of its own.
//!
//! A write can block for as long as the reader or the disk likes, and an event loop that waited for
//! it would renew no lease. So a line is only queued. A full queue drops its *oldest* lines, which
//! keeps those that say why the process exits.

use std::{
    collections::VecDeque,
    io::{self, Write},
    mem,
    sync::{
        LazyLock,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use parking_lot::{Condvar, Mutex};
use prometheus::IntCounter;
use rustix::{
    event::{PollFd, PollFlags, poll},
    io::Errno,
};

use super::LogFormat;

/// How many bytes of lines may wait for the reader.
const MAX_QUEUED_BYTES: usize = 4 << 20;

/// How many bytes of lines go into one write. On Linux, a pipe does not mix that many with those of
/// another process (`PIPE_BUF` in pipe(7)).
const MAX_WRITE_BYTES: usize = 4096;

/// How long an exit waits for the reader to take all lines, and then for it to take the last ones.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static QUEUE: Mutex<LineQueue> = Mutex::new(LineQueue::new());
static LINE_QUEUED: Condvar = Condvar::new();
static QUEUE_WRITTEN: Condvar = Condvar::new();
static IS_STARTED: AtomicBool = AtomicBool::new(false);

/// Counts the lines that were dropped, which the log cannot report while nobody reads it.
pub(crate) static DROPPED_LINES: LazyLock<IntCounter> = LazyLock::new(|| {
    let help = "Log lines that were dropped, because standard error did not take them in time.";
    IntCounter::new("pawl_log_lines_dropped_total", help).expect("the name is valid")
});

/// Standard error, behind the queue. Each write must be whole lines.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueuedStderr(());

impl QueuedStderr {
    /// Starts the thread that writes the lines. Call it once per process.
    pub(super) fn start(format: LogFormat) -> io::Result<Self> {
        let writer = thread::Builder::new().name("log".to_owned());
        writer.spawn(move || write_lines(format))?;

        IS_STARTED.store(true, Ordering::Release);
        Ok(Self(()))
    }

    /// Returns the writer, if it has been started.
    pub(crate) fn get() -> Option<Self> {
        IS_STARTED.load(Ordering::Acquire).then_some(Self(()))
    }
}

impl Write for QueuedStderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        QUEUE.lock().push(line);
        LINE_QUEUED.notify_one();
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Ends the log, and waits up to two seconds until it is written. A slow reader gets only its end.
pub(crate) fn close() {
    let mut queue = QUEUE.lock();
    // Other threads may run on, and their lines must not displace the reason for the exit.
    queue.is_closed = true;

    for max_bytes in [MAX_QUEUED_BYTES, MAX_WRITE_BYTES] {
        queue.drop_oldest(max_bytes);
        QUEUE_WRITTEN.wait_while_for(&mut queue, |it| !it.is_written(), FLUSH_TIMEOUT);
    }
}

/// The lines that have not been written yet, oldest first.
struct LineQueue {
    lines: VecDeque<Box<[u8]>>,
    bytes: usize,
    /// How many lines are missing before the first one.
    gap: u64,
    /// Whether the thread has taken lines, and has not finished writing them.
    is_writing: bool,
    is_closed: bool,
}

impl LineQueue {
    const fn new() -> Self {
        Self {
            lines: VecDeque::new(),
            bytes: 0,
            gap: 0,
            is_writing: false,
            is_closed: false,
        }
    }

    fn is_written(&self) -> bool {
        self.lines.is_empty() && !self.is_writing
    }

    fn push(&mut self, line: &[u8]) {
        if !self.is_closed {
            self.lines.push_back(line.into());
            self.bytes += line.len();
            self.drop_oldest(MAX_QUEUED_BYTES);
        }
    }

    /// Drops lines until the rest fits into `max_bytes`, or only the newest is left.
    fn drop_oldest(&mut self, max_bytes: usize) {
        while self.bytes > max_bytes
            && self.lines.len() > 1
            && let Some(line) = self.lines.pop_front()
        {
            self.bytes -= line.len();
            self.gap += 1;
            DROPPED_LINES.inc();
        }
    }

    /// Moves the first line to `batch`, and as many more as fit into one write. Returns how many.
    fn take_lines(&mut self, batch: &mut Vec<u8>) -> u64 {
        let mut count = 0;
        while let Some(line) = self
            .lines
            .pop_front_if(|line| count == 0 || batch.len() + line.len() <= MAX_WRITE_BYTES)
        {
            self.bytes -= line.len();
            batch.extend_from_slice(&line);
            count += 1;
        }
        count
    }
}

/// The body of the thread. It never holds the queue's lock during a write.
fn write_lines(format: LogFormat) -> ! {
    loop {
        let mut queue = QUEUE.lock();
        LINE_QUEUED.wait_while(&mut queue, |it| it.lines.is_empty());

        let gap = mem::take(&mut queue.gap);
        let mut batch = describe_gap(format, gap).into_bytes();
        let count = queue.take_lines(&mut batch);
        queue.is_writing = true;
        drop(queue);

        let result = write_to_stderr(&batch);

        let mut queue = QUEUE.lock();
        queue.is_writing = false;
        if result.is_err() {
            queue.gap += gap + count;
            DROPPED_LINES.inc_by(count);
        }
        QUEUE_WRITTEN.notify_all();
    }
}

/// Returns the line that reports a gap, or nothing if there is none.
fn describe_gap(format: LogFormat, dropped: u64) -> String {
    let message = "dropped log lines, because standard error did not take them in time";
    match format {
        _ if dropped == 0 => String::new(),
        LogFormat::Text => format!("WARN {message} dropped={dropped}\n"),
        LogFormat::Json => {
            format!("{{\"level\":\"WARN\",\"message\":\"{message}\",\"dropped\":{dropped}}}\n")
        }
    }
}

/// Writes all bytes, even if a process that shares the pipe has made it non-blocking, as Node.js
/// does.
fn write_to_stderr(mut bytes: &[u8]) -> Result<(), Errno> {
    let stderr = io::stderr();
    while !bytes.is_empty() {
        match rustix::io::write(&stderr, bytes) {
            Ok(0) => return Err(Errno::IO),
            Ok(written) => bytes = &bytes[written..],
            Err(Errno::AGAIN | Errno::INTR) => {
                let mut descriptors = [PollFd::new(&stderr, PollFlags::OUT)];
                rustix::io::retry_on_intr(|| poll(&mut descriptors, None))?;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;

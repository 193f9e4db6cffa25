//! Requests the lease, and waits until it is granted.

use std::{thread, time::Duration};

use pawl_lock::{Instant, Owner, Ttl};
use rustix::process::{Signal, WaitOptions, getpid, kill_process, wait};
use serde_json::json;

use super::{
    RunOptions,
    lease::HeldLease,
    signals::SignalQueue,
    stream::{EventStream, StreamEvent},
    terminal,
};
use crate::{
    clock, duration,
    error::CliError,
    show,
    sidecar::{READ_TIMEOUT, RetryBackoff, SidecarClient, Socket},
};

/// How often a progress message is printed while waiting.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// The timeout for looking up the current holder. The lookup delays the handling of a grant or a
/// signal by up to this long.
const HOLDER_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay before `--standby` acquires a lost lock again. It prevents a busy loop if each lease
/// is lost immediately.
const STANDBY_DELAY: Duration = Duration::from_millis(100);
/// How many times to wait for a holder that appears to be dead: once for its ttl, and once for the
/// lock delay. There has to be a limit, because a wrong clock can make a live holder appear dead.
const MAX_OVERDUE_WAITS: u8 = 2;

/// Acquires the lease, including all retries and progress messages.
pub(super) struct LeaseWaiter<'a> {
    options: &'a RunOptions,
    sidecar: &'a SidecarClient<'a>,
    signals: &'a SignalQueue,
    backoff: RetryBackoff,
    /// When to give up and report the key as busy, or `None` to wait indefinitely.
    give_up_at: Option<Instant>,
    /// When the next progress message is due.
    report_at: Instant,
    /// The number of waits so far for a holder that appears to be dead.
    overdue_waits: u8,
}

impl<'a> LeaseWaiter<'a> {
    pub(super) fn new(
        options: &'a RunOptions,
        sidecar: &'a SidecarClient<'a>,
        signals: &'a SignalQueue,
    ) -> Self {
        let wait = options.wait.or(options.nonblock.then_some(Duration::ZERO));
        Self {
            options,
            sidecar,
            signals,
            backoff: sidecar.backoff(),
            give_up_at: wait.map(|wait| clock::now().saturating_add(wait)),
            report_at: Instant::default(),
            overdue_waits: 0,
        }
    }

    /// Sends the acquire request. Returns its connection, and the instant just before it was sent.
    pub(super) fn send_acquire(&self) -> Result<(Socket, Instant), CliError> {
        let Self {
            options, sidecar, ..
        } = self;
        let wait = self.give_up_at.map(clock::time_until);
        let mut body = json!({
            "wait": wait.map_or("unlimited".into(), duration::format),
            "mode": if options.shared { "shared" } else { "exclusive" },
            "owner": options.owner.as_ref().map(Owner::as_str),
            "ttl": options.ttl.map(duration::format),
            "renew": "auto",
            // Request the longest notice (the time for which the key stays closed after a `lost`
            // event), so that it lasts until the deadline. A shorter notice would count from an
            // instant that a paused wrapper cannot know.
            "notice": duration::format(Ttl::MAX.as_duration()),
            // The sidecar closes a stream whose buffer is full, and the command never reads from
            // its inherited socket. So request no events between the grant and the final one.
            "events": "last",
        });
        for (field, value) in [("keep", options.keep), ("minHold", options.min_hold)] {
            if let Some(value) = value {
                body[field] = duration::format(value).into();
            }
        }

        let collection = if options.once { "once" } else { "locks" };
        let path = sidecar.key_path(collection, &options.key);
        let sent_at = clock::now();
        let socket = sidecar.send(
            "POST",
            &path,
            "text/event-stream",
            &body.to_string(),
            READ_TIMEOUT,
        )?;
        Ok((socket, sent_at))
    }

    /// Waits for the response to [`LeaseWaiter::send_acquire`].
    pub(super) fn wait_for_grant(
        &mut self,
        stream: &EventStream<'_>,
        sent_at: Instant,
    ) -> Result<HeldLease<'a>, CliError> {
        let mut queue_position = None;
        loop {
            self.handle_signals()?;
            match (stream.try_next(), queue_position) {
                (Some(StreamEvent::Granted(grant)), _) => {
                    return Ok(HeldLease::new(self.sidecar, grant, sent_at));
                }
                (Some(StreamEvent::Failed(error)), _) => return Err(error),
                (Some(StreamEvent::Lost { detail, .. }), _) => return Err(CliError::Lost(detail)),
                (Some(StreamEvent::Queued { position }), _) => {
                    self.backoff.reset();
                    queue_position = Some(position);
                }
                (None, Some(position)) if self.is_report_due() => self.report_position(position),
                (None, Some(_)) if !self.options.quiet => {
                    thread::park_timeout(clock::time_until(self.report_at));
                }
                (None, _) => thread::park(),
            }
        }
    }

    /// Sleeps until the next retry. Returns the error instead if it should not be retried.
    pub(super) fn wait_before_retry(&mut self, error: CliError) -> Result<(), CliError> {
        // A sidecar only takes over from a dead holder after observing it for a full ttl. Without
        // this wait, a job that gets a new sidecar for each run would never get the key.
        if let CliError::Busy {
            free_in: Some(free_in),
            ..
        } = error
            && self.overdue_waits < MAX_OVERDUE_WAITS
        {
            self.overdue_waits += 1;
            self.backoff.reset();
            let delay = duration::format(free_in);
            self.report(&format!(
                "{error}, but the holder seems dead: trying again in {delay}"
            ));
            return self.sleep(free_in);
        }

        let message = format!("retrying: {error}");
        let delay = self.backoff.next_delay(error)?;
        if self.is_report_due() {
            self.report(&message);
        }
        self.sleep(delay)
    }

    /// Prepares to acquire the lock again after a loss. The configuration is now known to work, so
    /// from here on an outage of any length is retried.
    pub(super) fn enter_standby(&mut self) -> Result<(), CliError> {
        self.backoff.max_outage = Duration::MAX;
        self.backoff.reset();
        self.sleep(STANDBY_DELAY)
    }

    /// Sleeps while continuing to handle signals.
    fn sleep(&self, delay: Duration) -> Result<(), CliError> {
        let wake_at = clock::now().saturating_add(delay);
        while clock::now() < wake_at {
            self.handle_signals()?;
            thread::park_timeout(clock::time_until(wake_at));
        }
        Ok(())
    }

    /// Handles the signals that arrive before the command starts. Returns an error for those that
    /// ask the program to terminate.
    fn handle_signals(&self) -> Result<(), CliError> {
        while let Some(signal) = self.signals.try_next() {
            match signal {
                Signal::HUP | Signal::INT | Signal::QUIT | Signal::TERM => {
                    return Err(CliError::Signal(signal.as_raw()));
                }
                Signal::TSTP => kill_process(getpid(), terminal::SUSPEND_SIGNAL)?,
                _ => {}
            }
        }

        // As PID 1, the wrapper inherits the container's orphans and has to reap them.
        while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
        Ok(())
    }

    fn is_report_due(&self) -> bool {
        !self.options.quiet && clock::now() >= self.report_at
    }

    fn report_position(&mut self, position: u64) {
        let path = self.sidecar.key_path("locks", &self.options.key);
        let state = self.sidecar.get(&path, HOLDER_LOOKUP_TIMEOUT);
        let holders = state.map_or_else(
            |error| format!("the holder is unknown: {error}"),
            |state| show::describe_holders(&state),
        );
        self.report(&format!("waiting at position {position}: {holders}"));
    }

    fn report(&mut self, line: &str) {
        self.options.report(line);
        self.report_at = clock::now().saturating_add(REPORT_INTERVAL);
    }
}

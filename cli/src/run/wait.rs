//! Requests the lease, and waits until it is granted.

use std::{thread, time::Duration};

use pawl_lock::{Instant, Owner, Ttl};
use rustix::process::{Signal, WaitOptions, getpid, kill_process, wait};
use serde_json::json;

use super::{
    Run,
    lease::Lease,
    signals::Signals,
    stream::{Event, Stream},
    terminal,
};
use crate::{
    clock, duration,
    failure::Failure,
    show,
    sidecar::{Retries, SILENCE, Sidecar, Socket},
};

/// How often a progress message is printed while waiting.
const REPORT_EVERY: Duration = Duration::from_secs(10);
/// The timeout for looking up the current holder. The lookup delays the handling of a grant or a
/// signal by up to this long.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay between two terms, which prevents a busy loop if each lease is lost immediately.
const BETWEEN_TERMS: Duration = Duration::from_millis(100);
/// How many times to wait for a holder that appears to be dead: once for its ttl, and once for the
/// lock delay. There has to be a limit, because a wrong clock can make a live holder appear dead.
const OVERDUE_WAITS: u8 = 2;

/// Acquires the lease, including all retries and progress messages.
pub(super) struct Waiter<'a> {
    run: &'a Run,
    sidecar: &'a Sidecar<'a>,
    signals: &'a Signals,
    retries: Retries,
    /// When to give up and report the key as busy, or `None` to wait indefinitely.
    give_up_at: Option<Instant>,
    /// When the next progress message is due.
    report_at: Instant,
    overdue_waits: u8,
}

impl<'a> Waiter<'a> {
    pub(super) fn new(run: &'a Run, sidecar: &'a Sidecar<'a>, signals: &'a Signals) -> Self {
        let wait = run.wait.or(run.nonblock.then_some(Duration::ZERO));
        Self {
            run,
            sidecar,
            signals,
            retries: sidecar.retries(),
            give_up_at: wait.map(|wait| clock::now().saturating_add(wait)),
            report_at: Instant::default(),
            overdue_waits: 0,
        }
    }

    /// Sends the acquire request. Returns its connection, and the instant just before it was sent.
    pub(super) fn ask(&self) -> Result<(Socket, Instant), Failure> {
        let Self { run, sidecar, .. } = self;
        let wait = self.give_up_at.map(clock::until);
        let mut body = json!({
            "wait": wait.map_or("unlimited".into(), duration::format),
            "mode": if run.shared { "shared" } else { "exclusive" },
            "owner": run.owner.as_ref().map(Owner::as_str),
            "ttl": run.ttl.map(duration::format),
            "renew": "auto",
            // Ask for the longest notice, so that the key stays closed until the deadline. A
            // shorter notice would count from an instant that a paused wrapper cannot know.
            "notice": duration::format(Ttl::MAX.as_duration()),
            // The sidecar closes a stream whose buffer is full, and the command never reads from
            // it. So ask for no events between the grant and the final one.
            "events": "last",
        });
        for (field, value) in [("keep", run.keep), ("minHold", run.min_hold)] {
            if let Some(value) = value {
                body[field] = duration::format(value).into();
            }
        }

        let collection = if run.once { "once" } else { "locks" };
        let path = sidecar.key_path(collection, &run.key);
        let sent_at = clock::now();
        let socket = sidecar.send(
            "POST",
            &path,
            "text/event-stream",
            &body.to_string(),
            SILENCE,
        )?;
        Ok((socket, sent_at))
    }

    /// Waits for the response to [`LeaseWaiter::send_acquire`].
    pub(super) fn wait(
        &mut self,
        stream: &Stream<'_>,
        sent_at: Instant,
    ) -> Result<Lease<'a>, Failure> {
        let mut queue_position = None;
        loop {
            self.handle_signals()?;
            match (stream.take(), queue_position) {
                (Some(Event::Granted(grant)), _) => {
                    return Ok(Lease::new(self.sidecar, grant, sent_at));
                }
                (Some(Event::Failed(failure)), _) => return Err(failure),
                (Some(Event::Lost { detail, .. }), _) => return Err(Failure::Lost(detail)),
                (Some(Event::Queued { position }), _) => {
                    self.retries.reset();
                    queue_position = Some(position);
                }
                (None, Some(position)) if self.is_report_due() => self.report_place(position),
                (None, Some(_)) if !self.run.quiet => {
                    thread::park_timeout(clock::until(self.report_at));
                }
                (None, _) => thread::park(),
            }
        }
    }

    /// Sleeps until the next retry. Returns the error instead if it should not be retried.
    pub(super) fn pause(&mut self, failure: Failure) -> Result<(), Failure> {
        // A sidecar only takes over from a dead holder after observing it for a full ttl. Without
        // this wait, a job that gets a new sidecar for each run would never get the key.
        if let Failure::Busy {
            free_in: Some(free_in),
            ..
        } = failure
            && self.overdue_waits < OVERDUE_WAITS
        {
            self.overdue_waits += 1;
            self.retries.reset();
            let delay = duration::format(free_in);
            self.report(&format!(
                "{failure}, but the holder seems dead: trying again in {delay}"
            ));
            return self.sleep(free_in);
        }

        let message = format!("retrying: {failure}");
        let delay = self.retries.pause(failure)?;
        if self.is_report_due() {
            self.report(&message);
        }
        self.sleep(delay)
    }

    /// Prepares for the next term after a loss. The configuration is now known to work, so from
    /// here on an outage of any length is retried.
    pub(super) fn stand_by(&mut self) -> Result<(), Failure> {
        self.retries.limit = Duration::MAX;
        self.retries.reset();
        self.sleep(BETWEEN_TERMS)
    }

    /// Sleeps while continuing to handle signals.
    fn sleep(&self, delay: Duration) -> Result<(), Failure> {
        let wake_at = clock::now().saturating_add(delay);
        while clock::now() < wake_at {
            self.handle_signals()?;
            thread::park_timeout(clock::until(wake_at));
        }
        Ok(())
    }

    /// Handles the signals that arrive before the command starts. Returns an error for those that
    /// ask the program to terminate.
    fn handle_signals(&self) -> Result<(), Failure> {
        while let Some(signal) = self.signals.take() {
            match signal {
                Signal::HUP | Signal::INT | Signal::QUIT | Signal::TERM => {
                    return Err(Failure::Signal(signal.as_raw()));
                }
                Signal::TSTP => kill_process(getpid(), terminal::SUSPEND)?,
                _ => {}
            }
        }

        // As PID 1, the wrapper inherits the container's orphans and has to reap them.
        while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
        Ok(())
    }

    fn is_report_due(&self) -> bool {
        !self.run.quiet && clock::now() >= self.report_at
    }

    fn report_place(&mut self, position: u64) {
        let path = self.sidecar.key_path("locks", &self.run.key);
        let state = self.sidecar.call("GET", &path, "", REPORT_TIMEOUT);
        let holders = state.map_or_else(
            |failure| format!("the holder is unknown: {failure}"),
            |state| show::holders(&state),
        );
        self.report(&format!("waiting at position {position}: {holders}"));
    }

    fn report(&mut self, line: &str) {
        self.run.report(line);
        self.report_at = clock::now().saturating_add(REPORT_EVERY);
    }
}

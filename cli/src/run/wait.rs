//! Waiting for the lease.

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

const REPORT_EVERY: Duration = Duration::from_secs(10);
/// How long the question for the holder may delay a grant or a signal.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between two terms, in case that each is lost at once.
const BETWEEN_TERMS: Duration = Duration::from_millis(100);
/// How often a holder that seems dead is waited for: for its ttl, and for the lock delay. A wrong clock makes a live one seem dead.
const OVERDUE_WAITS: u8 = 2;

pub(super) struct Waiter<'a> {
    run: &'a Run,
    sidecar: &'a Sidecar<'a>,
    signals: &'a Signals,
    retries: Retries,
    /// When the key counts as busy; `None` for never.
    give_up_at: Option<Instant>,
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

    /// Sends the acquire. Returns its connection, and the instant before the request.
    pub(super) fn ask(&self) -> Result<(Socket, Instant), Failure> {
        let Self { run, sidecar, .. } = self;
        let wait = self.give_up_at.map(clock::until);
        let mut body = json!({
            "wait": wait.map_or("unlimited".into(), duration::format),
            "mode": if run.shared { "shared" } else { "exclusive" },
            "owner": run.owner.as_ref().map(Owner::as_str),
            "ttl": run.ttl.map(duration::format),
            "renew": "auto",
            // The key stays closed until the deadline. A shorter notice would count from an instant that a paused
            // wrapper does not know.
            "notice": duration::format(Ttl::MAX.as_duration()),
            // The sidecar closes a stream that is full, and the command does not read it.
            "events": "last",
        });
        for (field, time) in [("keep", run.keep), ("minHold", run.min_hold)] {
            if let Some(time) = time {
                body[field] = duration::format(time).into();
            }
        }
        let collection = if run.once { "once" } else { "locks" };
        let (path, asked) = (sidecar.key_path(collection, &run.key), clock::now());
        let socket = sidecar.send(
            "POST",
            &path,
            "text/event-stream",
            &body.to_string(),
            SILENCE,
        )?;
        Ok((socket, asked))
    }

    /// Waits for the answer to [`Waiter::ask`].
    pub(super) fn wait(
        &mut self,
        stream: &Stream<'_>,
        asked: Instant,
    ) -> Result<Lease<'a>, Failure> {
        let mut place = None;
        loop {
            self.handle_signals()?;
            match (stream.take(), place) {
                (Some(Event::Granted(grant)), _) => {
                    return Ok(Lease::new(self.sidecar, grant, asked));
                }
                (Some(Event::Failed(failure)), _) => return Err(failure),
                (Some(Event::Lost { detail, .. }), _) => return Err(Failure::Lost(detail)),
                (Some(Event::Queued { position }), _) => {
                    self.retries.reset();
                    place = Some(position);
                }
                (None, Some(place)) if self.is_report_due() => self.report_place(place),
                (None, Some(_)) if !self.run.quiet => {
                    thread::park_timeout(clock::until(self.report_at));
                }
                (None, _) => thread::park(),
            }
        }
    }

    /// Pauses before the next try. Returns the failure if there is none.
    pub(super) fn pause(&mut self, failure: Failure) -> Result<(), Failure> {
        // A sidecar takes over from a dead holder only after it has observed it for a ttl. A job whose sidecar is new in
        // each run would never get the key without this wait.
        if let Failure::Busy {
            free_in: Some(free_in),
            ..
        } = failure
            && self.overdue_waits < OVERDUE_WAITS
        {
            self.overdue_waits += 1;
            self.retries.reset();
            let time = duration::format(free_in);
            self.report(&format!(
                "{failure}, but the holder seems dead: trying again in {time}"
            ));
            return self.sleep(free_in);
        }
        let line = format!("retrying: {failure}");
        let pause = self.retries.pause(failure)?;
        if self.is_report_due() {
            self.report(&line);
        }
        self.sleep(pause)
    }

    /// Prepares for the next term. The set-up has worked once, so an outage of any length is waited for.
    pub(super) fn stand_by(&mut self) -> Result<(), Failure> {
        self.retries.limit = Duration::MAX;
        self.retries.reset();
        self.sleep(BETWEEN_TERMS)
    }

    fn sleep(&self, pause: Duration) -> Result<(), Failure> {
        let end = clock::now().saturating_add(pause);
        while clock::now() < end {
            self.handle_signals()?;
            thread::park_timeout(clock::until(end));
        }
        Ok(())
    }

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
        // PID 1 inherits the orphans of its container.
        while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
        Ok(())
    }

    fn is_report_due(&self) -> bool {
        !self.run.quiet && clock::now() >= self.report_at
    }

    fn report_place(&mut self, place: u64) {
        let path = self.sidecar.key_path("locks", &self.run.key);
        let state = self.sidecar.call("GET", &path, "", REPORT_TIMEOUT);
        let state = state.map_or_else(
            |failure| format!("the holder is unknown: {failure}"),
            |state| show::holders(&state),
        );
        self.report(&format!("waiting at position {place}: {state}"));
    }

    fn report(&mut self, line: &str) {
        self.run.report(line);
        self.report_at = clock::now().saturating_add(REPORT_EVERY);
    }
}

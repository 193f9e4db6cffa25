//! Requests the lease, and waits until it is granted.

use std::{os::fd::AsFd, time::Duration};

use pawl_lock::{Instant, Owner, Ttl, permit::PermitCount};
use rustix::process::{WaitOptions, wait};
use serde_json::{Value, json};

use super::{
    RunOptions,
    lease::{GrantedPayload, HeldLease},
    nesting,
    signals::SignalQueue,
    stream::{EventStream, StreamEvent},
};
use crate::{
    clock, duration,
    error::CliError,
    show,
    sidecar::{PendingResponse, RESPONSE_TIMEOUT, RetryBackoff, SidecarClient},
};

/// How often the key is looked up while waiting, and how often a progress message is printed.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// When the key is first looked up, unless the sidecar reports a position in the queue earlier.
const FIRST_LOOKUP_DELAY: Duration = Duration::from_secs(1);
/// The shortest timeout of a lookup. Above this it follows `--connect`, so that a frozen sidecar is
/// noticed about as soon as one that is gone.
const MIN_LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before `--standby` acquires a lost lock again. It prevents a busy loop if each lease
/// is lost immediately.
const STANDBY_DELAY: Duration = Duration::from_millis(100);
/// The bounds for the delay before an acquire is repeated during a recovery pause.
const MIN_RECOVERY_DELAY: Duration = Duration::from_millis(20);
const MAX_RECOVERY_DELAY: Duration = Duration::from_secs(1);

/// A lease that has just been granted, and the stream that holds it.
pub(super) struct Grant<'a> {
    pub(super) payload: GrantedPayload,
    pub(super) lease: HeldLease,
    pub(super) stream: EventStream<'a>,
}

/// The periodic request for the state of the key. It names the holder in progress messages. It also
/// reveals an outage of the backend, during which the sidecar just keeps its waiters queued.
struct KeyLookup {
    /// The request in flight, if there is one.
    response: Option<PendingResponse>,
    /// When that request times out, or else when the next one is sent.
    due_at: Instant,
}

/// Acquires the lease, including all retries and progress messages.
pub(super) struct LeaseWaiter<'a> {
    options: &'a RunOptions,
    sidecar: &'a SidecarClient<'a>,
    backoff: RetryBackoff,
    /// When to give up and report the key as busy, or `None` if `--wait` sets no limit.
    give_up_at: Option<Instant>,
    /// When the next progress message is due.
    report_at: Instant,
}

impl<'a> LeaseWaiter<'a> {
    pub(super) fn new(options: &'a RunOptions, sidecar: &'a SidecarClient<'a>) -> Self {
        let mut backoff = sidecar.backoff();
        if options.standby {
            backoff.max_outage = Duration::MAX;
        }

        let wait = options.wait.filter(|wait| !wait.is_zero());
        Self {
            options,
            sidecar,
            backoff,
            give_up_at: wait.map(|wait| clock::now().saturating_add(wait)),
            report_at: Instant::default(),
        }
    }

    /// Sends one acquire request, and waits for its result.
    pub(super) fn acquire(&mut self, signals: &mut SignalQueue) -> Result<Grant<'a>, CliError> {
        nesting::check(self.sidecar, self.options)?;

        let sent_at = clock::now();
        let mut stream = EventStream::new(self.sidecar, self.send_acquire()?);
        let mut queue_position = None;
        let mut is_failing = false;
        let mut lookup = KeyLookup {
            response: None,
            due_at: sent_at.saturating_add(FIRST_LOOKUP_DELAY),
        };

        loop {
            self.handle_signals(signals)?;
            match stream.try_next() {
                Some(StreamEvent::Granted(payload)) => {
                    self.backoff.reset();
                    return Ok(Grant {
                        lease: HeldLease::new(&payload, sent_at),
                        payload,
                        stream,
                    });
                }
                Some(StreamEvent::Failed(error)) => return Err(error),
                Some(StreamEvent::Lost { detail, .. }) => return Err(CliError::Lost(detail)),
                Some(StreamEvent::Failing(error)) => {
                    is_failing = true;
                    self.report_retry(error)?;
                }
                Some(StreamEvent::Queued { position }) => {
                    if std::mem::take(&mut is_failing) {
                        self.backoff.reset();
                    }

                    // With `-n`, a refusal usually follows in a moment, and needs no message.
                    let is_first = queue_position.replace(position).is_none();
                    if is_first && lookup.response.is_none() && !self.options.skips_if_held() {
                        lookup.due_at = clock::now();
                    }
                }
                None => {
                    if let Some(result) = self.poll_lookup(&mut lookup) {
                        let delay = match result {
                            // A backend may serve reads, and refuse writes.
                            Ok(_) if is_failing => REPORT_INTERVAL,
                            result => self.handle_lookup(result, queue_position)?,
                        };
                        lookup.due_at = clock::now().saturating_add(delay);
                    }

                    let lookup_socket = lookup.response.as_ref().map(AsFd::as_fd);
                    let sockets = lookup_socket.into_iter().chain([stream.socket()]);
                    signals.wait(sockets, clock::time_until(lookup.due_at))?;
                }
            }
        }
    }

    fn send_acquire(&self) -> Result<PendingResponse, CliError> {
        let Self {
            options, sidecar, ..
        } = self;
        let wait = match self.give_up_at {
            Some(give_up_at) => Some(duration::format(clock::time_until(give_up_at))),
            // The sidecar's default for `skipIfHeld` outlasts a dead holder.
            None if options.skips_if_held() => None,
            None => Some("unlimited".into()),
        };
        let mut body = json!({
            "wait": wait,
            "mode": if options.shared { "shared" } else { "exclusive" },
            "owner": options.owner.as_ref().map(Owner::as_str),
            "ttl": options.ttl.map(duration::format),
            "minHold": options.min_hold.map(duration::format),
            "maxHold": options.max_hold.map(duration::format),
            "renew": "auto",
            // Request the longest notice (the time for which the key stays closed after a `lost`
            // event), so that it lasts until the deadline. A shorter notice would count from an
            // instant that a paused wrapper cannot know.
            "notice": duration::format(Ttl::MAX.as_duration()),
            // The command never reads from its inherited socket, and a full buffer would hold back
            // the final event. So request no events between the grant and that one.
            "events": "last",
        });
        if options.skips_if_held() {
            body["skipIfHeld"] = true.into();
        }
        if let Some(permits) = options.permits {
            body["permits"] = permits.get().into();
        }

        let mut collection = "locks";
        if let Some(occurrence) = &options.occurrence {
            collection = "once";
            body["occurrence"] = occurrence.as_str().into();
            body["keep"] = options.keep.map(duration::format).into();
        }

        let path = sidecar.key_path(collection, &options.key);
        let accept = "text/event-stream";
        sidecar.send("POST", &path, accept, &body.to_string(), RESPONSE_TIMEOUT)
    }

    /// Sends the lookup if it is due, and returns its result once there is one.
    fn poll_lookup(&self, lookup: &mut KeyLookup) -> Option<Result<Value, CliError>> {
        if lookup.response.is_none() && clock::now() >= lookup.due_at {
            let path = self.sidecar.key_path("locks", &self.options.key);
            let timeout = self
                .backoff
                .max_outage
                .clamp(MIN_LOOKUP_TIMEOUT, RESPONSE_TIMEOUT);
            match self.sidecar.send_get(&path, timeout) {
                Ok(response) => lookup.response = Some(response),
                Err(error) => return Some(Err(error)),
            }
            lookup.due_at = clock::now().saturating_add(timeout);
        }

        let response = lookup.response.as_mut()?;
        let result = response.try_body(self.sidecar, lookup.due_at)?;
        lookup.response = None;
        Some(result)
    }

    /// Reports the result of a lookup, and returns the delay before the next one. Fails if the
    /// sidecar or its backend has been unavailable for longer than `--connect`.
    fn handle_lookup(
        &mut self,
        result: Result<Value, CliError>,
        queue_position: Option<u64>,
    ) -> Result<Duration, CliError> {
        let state = match result {
            Ok(state) => state,
            Err(error) => return self.report_retry(error),
        };

        // A free key does not end an outage: the backend may serve reads, and refuse writes.
        if state["reason"].is_string() {
            self.backoff.reset();
        }

        let position = queue_position.map(|position| format!(" at position {position}"));
        let position = position.unwrap_or_default();
        // The state is only that of permit 0, which says nothing about the others.
        self.report(&match self.options.permits.map(PermitCount::get) {
            Some(count @ 2..) => format!("waiting{position} for one of {count} permits"),
            _ => format!("waiting{position}: {}", show::describe_key(&state)),
        });
        Ok(REPORT_INTERVAL)
    }

    /// Sleeps until the next retry. Returns the error instead if it should not be retried.
    pub(super) fn wait_before_retry(
        &mut self,
        error: CliError,
        signals: &mut SignalQueue,
    ) -> Result<(), CliError> {
        let delay = self.report_retry(error)?;
        self.sleep(delay, signals)
    }

    /// Sleeps before `--standby` acquires a lost lock again.
    pub(super) fn wait_before_next_term(&self, signals: &mut SignalQueue) -> Result<(), CliError> {
        self.sleep(STANDBY_DELAY, signals)
    }

    /// Reports an error, and returns the delay before the next retry. Returns the error instead if
    /// it should not be retried.
    fn report_retry(&mut self, error: CliError) -> Result<Duration, CliError> {
        let message = format!("retrying: {error}");
        let has_time_left = match self.give_up_at {
            Some(give_up_at) => clock::now() < give_up_at,
            None => !self.options.skips_if_held(),
        };

        let delay = match error {
            // The pause is no outage, so only `--wait` limits it.
            CliError::Recovering { remaining, .. } if has_time_left => {
                self.backoff.reset();
                remaining.clamp(MIN_RECOVERY_DELAY, MAX_RECOVERY_DELAY)
            }
            error if self.give_up_at.is_some() && !has_time_left => return Err(error),
            error => self.backoff.next_delay(error)?,
        };
        if clock::now() >= self.report_at {
            self.report(&message);
        }
        Ok(delay)
    }

    /// Sleeps while continuing to handle signals.
    fn sleep(&self, delay: Duration, signals: &mut SignalQueue) -> Result<(), CliError> {
        let wake_at = clock::now().saturating_add(delay);
        while clock::now() < wake_at {
            self.handle_signals(signals)?;
            signals.wait([], clock::time_until(wake_at))?;
        }
        Ok(())
    }

    /// Handles the signals that arrive while no command runs. Fails for those that end `pawl`.
    fn handle_signals(&self, signals: &mut SignalQueue) -> Result<(), CliError> {
        for caught in signals.take() {
            self.options.check_signal_while_waiting(caught.signal)?;
        }

        // As PID 1, the wrapper inherits the container's orphans and has to reap them.
        while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
        Ok(())
    }

    fn report(&mut self, line: &str) {
        // A wrong server or prefix excludes nobody, so name them before the first message.
        if let Some(private) = &self.sidecar.private
            && self.report_at == Instant::default()
        {
            let location = private.location();
            self.options.report(format_args!("using {location}"));
        }

        self.options.report(line);
        self.report_at = clock::now().saturating_add(REPORT_INTERVAL);
    }
}

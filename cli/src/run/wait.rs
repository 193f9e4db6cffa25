//! Requests the lease, and waits until it is granted.

use std::{
    io::ErrorKind,
    os::fd::{AsFd, OwnedFd},
    time::Duration,
};

use pawl_api::KeyState;
use pawl_lock::{Instant, Owner, Ttl, permit::PermitCount};
use rustix::process::{WaitOptions, wait};
use serde_json::json;

use super::{
    RunOptions,
    lease::{GrantedPayload, HeldLease},
    nesting, options,
    signals::SignalQueue,
    steps::LeaseDirectory,
    stream::{self, EventStream, StreamEvent},
    time_limit::{StopSchedule, TimeLimit},
};
use crate::{
    clock,
    describe::describe_key,
    duration,
    error::CliError,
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
/// How long after the end of `--wait` the sidecar's response may arrive.
const RESPONSE_GRACE: Duration = Duration::from_secs(1);
/// How long the one attempt of a very short `--wait` may take.
const MIN_ATTEMPT_TIME: Duration = Duration::from_secs(3);

/// The limit of `--wait`, if there is one.
#[derive(Clone, Copy)]
pub(super) struct WaitLimit {
    /// When the sidecar should refuse the request, and when retries end.
    give_up_at: Option<Instant>,
    /// When `pawl` stops waiting for the sidecar.
    timeout_at: Option<Instant>,
}

impl WaitLimit {
    pub(super) fn starting_now(wait: Option<Duration>) -> Self {
        let now = clock::now();
        let timeout = wait.map(|wait| wait.saturating_add(RESPONSE_GRACE).max(MIN_ATTEMPT_TIME));
        Self {
            give_up_at: wait.map(|wait| now.saturating_add(wait)),
            timeout_at: timeout.map(|timeout| now.saturating_add(timeout)),
        }
    }

    /// Shortens a timeout, so that it ends within the limit.
    pub(super) fn clamp(self, timeout: Duration) -> Duration {
        let remaining = self.timeout_at.map(clock::time_until);
        remaining.map_or(timeout, |remaining| timeout.min(remaining))
    }

    fn is_timed_out(self) -> bool {
        self.timeout_at.is_some_and(|at| clock::now() >= at)
    }
}

/// A lease that has just been granted, and the stream that holds it. A step's stream only watches
/// it.
pub(super) struct Grant<'a> {
    pub(super) payload: GrantedPayload,
    pub(super) lease: HeldLease,
    pub(super) stream: EventStream<'a>,
    /// When `--max-hold` ends the command.
    pub(super) time_limit: Option<StopSchedule>,
    /// The descriptors that keep a step's lease for as long as any process has them.
    pub(super) keepalives: Vec<OwnedFd>,
    /// Where a step learns of `pawl release --stop`.
    pub(super) directory: Option<LeaseDirectory>,
}

impl Drop for Grant<'_> {
    fn drop(&mut self) {
        // If the release has failed, a helper daemon that has the socket must not keep the lease.
        self.stream.shut_down();
    }
}

/// What a progress message is about.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WaitState {
    Queued,
    Retrying,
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
    limit: WaitLimit,
    /// The `maxHold` to request.
    max_hold: Option<Duration>,
    /// What the last progress message of this wait has said.
    reported: Option<WaitState>,
    /// When the next progress message is due.
    report_at: Instant,
    /// Whether this wait has reported a [`CliError::Misconfigured`].
    has_warned: bool,
    /// Whether a response has shown that the policy's name is no typo.
    has_seen_policy: bool,
}

impl<'a> LeaseWaiter<'a> {
    pub(super) fn new(
        options: &'a RunOptions,
        sidecar: &'a SidecarClient<'a>,
        limit: WaitLimit,
    ) -> Self {
        let mut backoff = sidecar.backoff();
        if options.standby || options.lock.wait.is_some() {
            backoff.max_outage = Duration::MAX;
        }
        if options.lock.verbose {
            options.report(format_args!("using {}", sidecar.describe_location()));
        }

        Self {
            options,
            sidecar,
            backoff,
            limit,
            max_hold: options.time_limit().map(TimeLimit::required_max_hold),
            reported: None,
            report_at: Instant::default(),
            has_warned: false,
            has_seen_policy: false,
        }
    }

    /// Makes one attempt to acquire the lease.
    pub(super) fn acquire(&mut self, signals: &mut SignalQueue) -> Result<Grant<'a>, CliError> {
        nesting::check(self.sidecar, self.options, self.limit)?;

        match self.request_lease(signals) {
            Err(CliError::AbovePolicyMaxHold(max_hold)) => {
                self.max_hold = Some(max_hold);
                self.request_lease(signals)
            }
            result => result,
        }
    }

    /// Sends one acquire request, and waits for its result.
    fn request_lease(&mut self, signals: &mut SignalQueue) -> Result<Grant<'a>, CliError> {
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
            // Read the clock first, so that a response that arrived during a pause is no timeout.
            let is_timed_out = self.limit.is_timed_out();
            let event = stream.try_next();
            self.has_seen_policy |= !matches!(event, None | Some(StreamEvent::Failed(_)));
            match event {
                Some(StreamEvent::Granted(payload)) => {
                    return Ok(self.accept_grant(payload, stream, sent_at));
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
                // A sidecar that has queued the request is running, and waits for its backend.
                None if is_timed_out && queue_position.is_some() => {
                    let message = "the sidecar or its backend did not respond within --wait";
                    return Err(CliError::Unavailable(message.into()));
                }
                None if is_timed_out => {
                    return Err(self.sidecar.unreachable_error(ErrorKind::TimedOut.into()));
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
                    let timeout = self.limit.clamp(clock::time_until(lookup.due_at));
                    signals.wait(sockets, timeout)?;
                }
            }
        }
    }

    fn accept_grant(
        &mut self,
        payload: GrantedPayload,
        stream: EventStream<'a>,
        sent_at: Instant,
    ) -> Grant<'a> {
        self.backoff.reset();
        self.reported = None;
        self.has_warned = false;
        if self.options.standby {
            self.options.report(format_args!(
                "became the leader of {}, with token {}",
                payload.key, payload.fencing_token
            ));
        }

        let time_limit = self.fit_time_limit(payload.ttl());
        Grant {
            lease: HeldLease::new(&payload, sent_at),
            time_limit: time_limit.map(|limit| limit.schedule(payload.granted_at(sent_at))),
            payload,
            stream,
            keepalives: Vec::new(),
            directory: None,
        }
    }

    /// Returns the limit of `--max-hold`, and warns if the policy has shortened it.
    fn fit_time_limit(&self, ttl: Duration) -> Option<TimeLimit> {
        let (wanted, max_hold) = self.options.time_limit().zip(self.max_hold)?;
        let fitted = wanted.fit_into(max_hold, ttl);
        if fitted != wanted {
            options::warn(format_args!(
                "the policy's lease.maxHold of {} is too short for --max-hold and --kill-after, \
                 so the command gets its stop signal after {}, and KILL {} later",
                duration::format(max_hold),
                duration::format(fitted.stop_after),
                duration::format(fitted.kill_after),
            ));
        }
        Some(fitted)
    }

    fn send_acquire(&self) -> Result<PendingResponse, CliError> {
        let Self {
            options, sidecar, ..
        } = self;
        let wait = match self.limit.give_up_at {
            Some(give_up_at) => Some(duration::format(clock::time_until(give_up_at))),
            // The sidecar's default for `skipIfHeld` outlasts a dead holder.
            None if options.skips_if_held() => None,
            None => Some("unlimited".into()),
        };
        let mut body = json!({
            "wait": wait,
            "mode": if options.lock.shared { "shared" } else { "exclusive" },
            "owner": options.owner().as_ref().map(Owner::as_str),
            "ttl": options.lock.ttl.map(duration::format),
            "minHold": options.lock.min_hold.map(duration::format),
            "maxHold": self.max_hold.map(duration::format),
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
        if let Some(permits) = options.lock.permits {
            body["permits"] = permits.get().into();
        }

        let mut collection = "locks";
        if let Some(occurrence) = &options.occurrence {
            collection = "once";
            body["occurrence"] = occurrence.as_str().into();
            body["keep"] = options.keep.map(duration::format).into();
        }

        let path = sidecar.key_path(collection, &options.key);
        let timeout = self.limit.clamp(RESPONSE_TIMEOUT);
        sidecar.send(
            "POST",
            &path,
            stream::MEDIA_TYPE,
            &body.to_string(),
            timeout,
        )
    }

    /// Sends the lookup if it is due, and returns its result once there is one.
    fn poll_lookup(&self, lookup: &mut KeyLookup) -> Option<Result<KeyState<'static>, CliError>> {
        if lookup.response.is_none() && clock::now() >= lookup.due_at {
            let path = self.sidecar.key_path("locks", &self.options.key);
            let timeout = self
                .backoff
                .max_outage
                .clamp(MIN_LOOKUP_TIMEOUT, RESPONSE_TIMEOUT);
            match self.sidecar.send_get(&path, self.limit.clamp(timeout)) {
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
    /// sidecar or its backend has been unavailable for too long.
    fn handle_lookup(
        &mut self,
        result: Result<KeyState<'_>, CliError>,
        queue_position: Option<u64>,
    ) -> Result<Duration, CliError> {
        let state = match result {
            Ok(state) => state,
            Err(error) => return self.report_retry(error),
        };

        // A free key does not end an outage: the backend may serve reads, and refuse writes.
        if state.reason.is_some() {
            self.backoff.reset();
        }

        let position = queue_position.map(|position| format!(" at position {position}"));
        let position = position.unwrap_or_default();
        // The state is only that of permit 0, which says nothing about the others.
        self.report(
            WaitState::Queued,
            &match self.options.lock.permits.map(PermitCount::get) {
                Some(count @ 2..) => format!("waiting{position} for one of {count} permits"),
                _ => format!("waiting{position}: {}", describe_key(&state)),
            },
        );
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

    /// Lets a standby wait for a policy that was deleted, as it is for a move, or that is yet to
    /// come. Any other unknown name is probably a typo.
    fn await_missing_policy(&mut self, error: CliError) -> CliError {
        self.has_seen_policy |= matches!(
            error,
            CliError::PolicyMoving(_) | CliError::Recovering { .. } | CliError::Misconfigured(_)
        );

        match error {
            CliError::UnknownPolicy { detail, has_others }
                if self.options.standby && (self.has_seen_policy || !has_others) =>
            {
                CliError::Misconfigured(format!("{detail}; waiting until the policy is created"))
            }
            other => other,
        }
    }

    /// Reports an error, and returns the delay before the next retry. Returns the error instead if
    /// it should not be retried.
    fn report_retry(&mut self, error: CliError) -> Result<Duration, CliError> {
        let error = self.await_missing_policy(error);
        let message = format!("retrying: {error}");
        let is_misconfigured = matches!(error, CliError::Misconfigured(_));
        let has_time_left = match self.limit.give_up_at {
            Some(give_up_at) => clock::now() < give_up_at,
            None => !self.options.skips_if_held(),
        };

        let delay = match error {
            // The pause is no outage, so only `--wait` limits it.
            CliError::Recovering { remaining, .. } if has_time_left => {
                self.backoff.reset();
                remaining.clamp(MIN_RECOVERY_DELAY, MAX_RECOVERY_DELAY)
            }
            error if self.limit.give_up_at.is_some() && !has_time_left => return Err(error),
            error => self.backoff.next_delay(error)?,
        };

        if is_misconfigured && !self.has_warned {
            // Waiting alone will not help, so this is printed at once, and despite `--quiet`.
            self.has_warned = true;
            self.begin_report();
            options::warn(&message);
        } else if clock::now() >= self.report_at {
            self.report(WaitState::Retrying, &message);
        }

        let remaining = self.limit.give_up_at.map(clock::time_until);
        Ok(remaining.map_or(delay, |remaining| delay.min(remaining)))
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

    fn report(&mut self, state: WaitState, line: &str) {
        // A standby may wait for months, so it reports only changes.
        if self.reported.replace(state) == Some(state) && self.options.standby {
            return;
        }

        self.begin_report();
        self.options.report(line);
    }

    /// Prints what precedes a progress message, and postpones the next one.
    fn begin_report(&mut self) {
        // A wrong server or prefix excludes nobody, so name them before the first message.
        if let Some(location) = &self.sidecar.location
            && self.report_at == Instant::default()
            && !self.options.lock.verbose
        {
            self.options.report(format_args!("using {location}"));
        }

        self.report_at = clock::now().saturating_add(REPORT_INTERVAL);
    }
}

package dev.pawl.client;

import static java.lang.System.Logger.Level.DEBUG;
import static java.lang.System.Logger.Level.WARNING;
import static java.util.Objects.requireNonNullElse;

import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.function.Consumer;
import java.util.function.Supplier;

/** Decides whether a lease is held, signals its loss, and releases it. */
final class LeaseState {
  /** How long a process that was paused waits for the HTTP client to read its pending events. */
  static final Duration MAX_CATCH_UP = Duration.ofMillis(250);

  private static final Duration CATCH_UP_INTERVAL = Duration.ofMillis(1);
  private static final Duration RELEASE_TIMEOUT = Duration.ofSeconds(2);

  /** The deadline does not limit the release of a lease that is given up, as it may be over. */
  private static final Duration GIVE_UP_TIMEOUT = Duration.ofMillis(500);

  /** How long a renewal may take, and how long a mark is retried. */
  private static final Duration WRITE_TIMEOUT = Duration.ofSeconds(10);

  private static final Duration MARK_RETRY_DELAY = Duration.ofMillis(100);
  private static final Event.Ended DEADLINE =
      new Event.Ended("deadline", "the lease was not renewed in time, or has reached its maxHold");
  private static final System.Logger LOG = System.getLogger(LeaseState.class.getName());

  private final LeaseStream stream;
  private final CompletableFuture<Event> outcome = new CompletableFuture<>();

  /** Completes when the release has ended, with the reason why the run is not marked, if any. */
  private final CompletableFuture<Optional<PawlException>> release = new CompletableFuture<>();

  /**
   * Guards all writes to the fields below. It is never held during a wait or a call of the stream.
   */
  private final Mutex mutex = new Mutex();

  private final List<Consumer<? super LostException>> handlers = new ArrayList<>();
  private volatile Deadline deadline;
  private volatile Event.Ended streamEnd;
  private volatile Event.Ended loss;
  private volatile boolean isReleased;

  /** The holder's own limit of the lease, which the sidecar does not know. */
  private volatile Moment expiresAt = Moment.after(Durations.MAX);

  /** When the loss at {@link #expiresAt} is signalled. */
  private Moment expirySignalAt = expiresAt;

  /** Null until the lease is started. */
  private Duration margin;

  /** Null unless the loss signal is due, and waits for pending events. */
  private Moment catchUpUntil;

  private Future<?> timer;

  LeaseState(LeaseStream stream) {
    this.stream = stream;
  }

  /** Returns the event that grants or ends the acquire. */
  CompletableFuture<Event> outcome() {
    return outcome;
  }

  Event.Granted grant() {
    return (Event.Granted) outcome.join();
  }

  void onEvent(Event event) {
    mutex.run(
        () -> {
          if (event instanceof Event.Granted grant) {
            deadline = grant.deadline();
          } else if (event instanceof Event.Renewed renewal) {
            deadline = renewal.deadline();
          } else if (event instanceof Event.Ended end && streamEnd == null) {
            streamEnd = end;
          }
          update();
        });

    if (!(event instanceof Event.Renewed)) {
      outcome.complete(event);
    }
  }

  /** Starts to watch the deadline. Until then, an abandoned acquire has no timer to cancel. */
  void start(Duration chosenMargin) {
    mutex.run(
        () -> {
          margin = chosenMargin;
          update();
        });
  }

  /** Reads the clock (invariant: Local deadlines). It waits only while the process catches up. */
  boolean isHeld() {
    while (true) {
      stream.poll();
      if (mutex.get(this::isDecided)) {
        return !hasEnded();
      }
      Threads.sleepUninterruptibly(CATCH_UP_INTERVAL);
    }
  }

  void check() {
    if (!isHeld()) {
      throw lostError();
    }
  }

  Duration remaining() {
    return isHeld() ? limitToDeadline(expiresAt.remaining()) : Duration.ZERO;
  }

  void onLost(Consumer<? super LostException> handler) {
    mutex.run(
        () -> {
          if (loss != null) {
            signal(handler);
          } else if (!isReleased) {
            handlers.add(handler);
          }
        });
  }

  void setMaxHold(Duration maxHold) {
    check();
    try {
      stream.setMaxHold(maxHold, limitToDeadline(WRITE_TIMEOUT));
    } catch (LostException lost) {
      onEvent(new Event.Ended(lost.reason(), lost.getMessage()));
    }
    check();
  }

  void expireAfter(Duration time) {
    mutex.run(
        () -> {
          // As with a short maxHold, the margin must leave most of the time to the work.
          expiresAt = Moment.after(time);
          expirySignalAt = expiresAt.plus(Durations.min(margin, time.dividedBy(5)).negated());
          update();
        });
  }

  /** Releases the lease, and reports a loss that came before the end of the work. */
  void release() {
    finish(this::sendRelease);
  }

  /** Like {@link #release}, but marks the run unless the lease is lost. */
  void mark(Optional<Duration> keep) {
    // Work that saw a loss may have returned early for that very reason.
    Optional<PawlException> failure = finish(() -> loss == null ? sendMark(keep) : sendRelease());
    if (failure.isPresent()) {
      throw new UnavailableException(
          "not_marked",
          "the work succeeded, but may run again, because its mark failed: "
              + failure.get().getMessage());
    }
  }

  /** Runs {@code send} for the first caller, and gives every caller its result. */
  private Optional<PawlException> finish(Supplier<Optional<PawlException>> send) {
    if (beginRelease()) {
      Optional<PawlException> failure = Optional.of(lostError());
      try {
        failure = send.get();
      } catch (LostException lost) {
        mutex.run(
            () ->
                loss = requireNonNullElse(loss, new Event.Ended(lost.reason(), lost.getMessage())));
      } finally {
        stream.close(limitToDeadline(Durations.MAX));
        release.complete(failure);
      }
      LOG.log(DEBUG, () -> "released " + describeKeys());
    }

    Optional<PawlException> failure = release.join();
    if (loss != null) {
      throw lostError();
    }
    return failure;
  }

  /** Records that the work has ended. Returns whether the caller has to send the release. */
  private boolean beginRelease() {
    // This finds a loss that no timer has reported yet.
    isHeld();

    return mutex.get(
        () -> {
          boolean isFirst = !isReleased;
          isReleased = true;
          handlers.clear();
          update();
          return isFirst;
        });
  }

  /**
   * Releases without a mark. For a lost lease, this tells the sidecar that the work has stopped.
   */
  private Optional<PawlException> sendRelease() {
    try {
      if (DEADLINE.equals(loss)) {
        stream.giveUp(GIVE_UP_TIMEOUT);
      } else {
        stream.release(limitToDeadline(RELEASE_TIMEOUT));
      }
    } catch (UnavailableException | InvalidException | HeldException error) {
      LOG.log(
          DEBUG,
          () -> "closing the stream of " + describeKeys() + " releases it: " + error.getMessage());
    }
    return Optional.of(lostError());
  }

  /** Marks the run. Repeating the request is safe, also if an earlier one took effect. */
  private Optional<PawlException> sendMark(Optional<Duration> keep) {
    Moment giveUpAt = Moment.after(limitToDeadline(WRITE_TIMEOUT));
    while (true) {
      try {
        stream.mark(keep, giveUpAt.remaining());
        return Optional.empty();
      } catch (InvalidException | HeldException error) {
        return Optional.of(error);
      } catch (UnavailableException error) {
        Event.Ended end = streamEnd;
        if (end != null && !end.equals(Event.Ended.RELEASED)) {
          throw new LostException(end.detail(), end.reason());
        }
        if (giveUpAt.remaining().compareTo(MARK_RETRY_DELAY) <= 0) {
          return Optional.of(error);
        }
      }
      Threads.sleepUninterruptibly(MARK_RETRY_DELAY);
    }
  }

  /** Returns whether the lease is known to be either held or not. Needs the mutex. */
  private boolean isDecided() {
    if (deadline.fromNow().compareTo(margin) <= 0 || expirySignalAt.hasPassed()) {
      update();
      return hasEnded() || catchUpUntil == null;
    }
    return true;
  }

  /** Declares a loss if it is due, and otherwise sets the timer for it. Needs the mutex. */
  private void update() {
    if (timer != null) {
      timer.cancel(false);
    }
    if (margin == null || hasEnded()) {
      return;
    }

    Duration delay =
        streamEnd == null
            ? Durations.min(timeUntilLoss(), expirySignalAt.remaining())
            : Duration.ZERO;
    if (Durations.isPositive(delay)) {
      timer = Threads.schedule(delay, this::onTimer);
      return;
    }

    // The stream stays open, because closing it would free the key under the running work
    // (invariant: The work stops before the lock moves).
    loss = requireNonNullElse(streamEnd, DEADLINE);
    handlers.forEach(this::signal);
    handlers.clear();
    signal(lost -> LOG.log(WARNING, lost.getMessage()));
  }

  /**
   * Returns how long the lease lasts without another event. Needs the mutex.
   *
   * <p>Only the HTTP client's own thread can read the stream, and after a pause it may run later
   * than this one. It gets as much time as the signal is late, which is none without a pause, and
   * at most half of what is left before the deadline.
   */
  private Duration timeUntilLoss() {
    Duration left = deadline.fromNow();
    if (left.compareTo(margin) > 0) {
      catchUpUntil = null;
      return left.minus(margin);
    }

    if (catchUpUntil == null) {
      Duration catchUp = Durations.min(margin.minus(left), MAX_CATCH_UP);
      catchUpUntil =
          Moment.after(left.isNegative() ? catchUp : Durations.min(catchUp, left.dividedBy(2)));
    }
    return catchUpUntil.remaining();
  }

  private void onTimer() {
    stream.poll();
    mutex.run(this::update);
  }

  private void signal(Consumer<? super LostException> handler) {
    Threads.WORKERS.execute(() -> handler.accept(lostError()));
  }

  private boolean hasEnded() {
    return loss != null || isReleased;
  }

  private Duration limitToDeadline(Duration timeout) {
    return Durations.max(Durations.min(timeout, deadline.fromNow()), Duration.ZERO);
  }

  private String describeKeys() {
    return String.join(", ", grant().tokens().keySet());
  }

  /** Returns a new exception each time, because one cannot be suppressed by itself. */
  private LostException lostError() {
    Event.Ended end = requireNonNullElse(loss, Event.Ended.RELEASED);
    String message =
        "the lock on " + describeKeys() + " is lost (" + end.reason() + "): " + end.detail();
    return new LostException(message, end.reason());
  }
}

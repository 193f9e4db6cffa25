package dev.pawl.client;

import java.time.Duration;
import java.util.Optional;

/** The requests of one {@code tryLock}. Only a timeout lets it retry during an outage. */
final class Try {
  private final Transport transport;
  private final Optional<Duration> timeout;
  private final Moment giveUpAt;

  /** The last refusal, which explains a timeout, or null. */
  private PawlException obstacle;

  Try(Transport transport, Optional<Duration> timeout) {
    this.transport = transport;
    this.timeout = timeout;
    this.giveUpAt = Moment.after(timeout.filter(Duration::isPositive).orElse(Durations.MAX));
  }

  /** Returns a lease that is held. */
  LeaseState acquire(AcquireRequest request) throws InterruptedException {
    if (timeout.filter(Duration::isPositive).isEmpty()) {
      return tryOnce(request);
    }

    Duration delay = Acquirer.INITIAL_RETRY_DELAY;
    while (!giveUpAt.hasPassed()) {
      try {
        return tryOnce(request);
      } catch (UnavailableException error) {
        // A request that the timeout has ended says nothing about the cause.
        if (!giveUpAt.hasPassed()) {
          obstacle = error;
        }
      }

      Threads.sleep(Durations.min(delay, giveUpAt.remaining()));
      delay = Durations.min(delay.multipliedBy(2), Acquirer.MAX_RETRY_DELAY);
    }
    throw obstacle == null ? timedOut() : obstacle;
  }

  /**
   * First asks without a wait, because the sidecar keeps a waiter through an outage. It waits only
   * if the refusal shows that the backend works, and that nobody is using the key.
   */
  private LeaseState tryOnce(AcquireRequest request) throws InterruptedException {
    try {
      return attempt(request);
    } catch (HeldException refusal) {
      if (!waitsFor(refusal, request)) {
        throw refusal;
      }
      obstacle = refusal;
    }

    LockOptions skipping = request.options().withSkipIfHeld(true);
    return attempt(request.withOptions(timeout.map(skipping::withWait).orElse(skipping)));
  }

  private LeaseState attempt(AcquireRequest request) throws InterruptedException {
    transport.checkEnclosingRuns(request, giveUpAt);
    return Acquirer.attempt(request, transport.newStream(request), giveUpAt).orElseThrow();
  }

  private boolean waitsFor(HeldException refusal, AcquireRequest request) {
    // A queued writer may wait for the other readers without limit.
    boolean isBehindWriter = request.isShared() && refusal.reason().equals("reserved");
    return !refusal.allowsSkip() && timeout.map(Duration::isPositive).orElse(!isBehindWriter);
  }

  private UnavailableException timedOut() {
    return new UnavailableException(
        "timed_out",
        "the try got no response within its timeout of %s; the sidecar or its backend is slow"
            .formatted(timeout.orElseThrow()));
  }
}

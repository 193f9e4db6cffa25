package dev.pawl.client;

import static java.lang.System.Logger.Level.DEBUG;

import java.time.Duration;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;

/** Acquires leases, and retries while the sidecar is unavailable. */
final class Acquirer {
  private static final System.Logger LOG = System.getLogger(Acquirer.class.getName());

  /** The sidecar writes to a waiting stream at least every 4 s, unless it is stalled. */
  private static final Duration MAX_SILENCE = Duration.ofSeconds(20);

  static final Duration INITIAL_RETRY_DELAY = Duration.ofMillis(50);
  static final Duration MAX_RETRY_DELAY = Duration.ofSeconds(1);

  private final Transport transport;
  private final Duration retryFor;

  Acquirer(Transport transport, Duration retryFor) {
    this.transport = transport;
    this.retryFor = retryFor;
  }

  /** Returns a lease that is held, or nothing if the occurrence is already done. */
  Optional<Share> acquire(AcquireRequest request) throws InterruptedException {
    return acquire(request, () -> {});
  }

  /** Also calls {@code onPolicySeen} after each attempt which shows that the policy exists. */
  Optional<Share> acquire(AcquireRequest request, Runnable onPolicySeen)
      throws InterruptedException {
    if (Thread.interrupted()) {
      throw new InterruptedException();
    }

    Object sidecar = transport.identity();
    Optional<Share> share = OwnLeases.nest(sidecar, request);
    if (share.isEmpty()) {
      share =
          acquireWithPreferredTtl(request, onPolicySeen)
              .map(lease -> new Share(sidecar, request, lease));
    } else {
      share.get().awaitTurn();
    }

    share.ifPresent(OwnLeases::add);
    return share;
  }

  private Optional<LeaseState> acquireWithPreferredTtl(
      AcquireRequest request, Runnable onPolicySeen) throws InterruptedException {
    LockOptions options = request.options();
    Duration ttl = options.get(Option.PREFERRED_TTL).orElse(Duration.ZERO);
    if (ttl.isZero() || options.get(Option.TTL).isPresent()) {
      return acquireLease(request, onPolicySeen);
    }

    try {
      return acquireLease(request.withOptions(options.withTtl(ttl)), onPolicySeen);
    } catch (InvalidException error) {
      if (!error.field().equals(Optional.of("ttl")) || error.max().isEmpty()) {
        throw error;
      }
      LockOptions limited = options.withTtl(error.max().orElseThrow());
      return acquireLease(request.withOptions(limited), onPolicySeen);
    }
  }

  private Optional<LeaseState> acquireLease(AcquireRequest request, Runnable onPolicySeen)
      throws InterruptedException {
    if (request.isTry()) {
      var call = new Try(transport, request.options().get(Option.TIMEOUT));
      return Optional.of(call.acquire(request));
    }
    return acquireWithRetries(request, onPolicySeen);
  }

  private Optional<LeaseState> acquireWithRetries(AcquireRequest original, Runnable onPolicySeen)
      throws InterruptedException {
    Moment waitUntil = Moment.after(original.waitLimit().orElse(Duration.ZERO));
    Moment never = Moment.after(Durations.MAX);
    AcquireRequest request = original;
    Moment giveUpAt = null;
    Duration delay = INITIAL_RETRY_DELAY;

    while (true) {
      Moment startedAt = Moment.now();
      LeaseStream stream = transport.newStream(request);
      try {
        transport.checkEnclosingRuns(request, never);
        return attempt(request, stream, never);
      } catch (UnavailableException error) {
        if (provesPolicy(error)) {
          onPolicySeen.run();
        }

        // Time in the queue is not part of an outage, so a caller that has waited for hours still
        // survives a restart of the sidecar.
        Moment failedAt = waitUntil.hasPassed() ? startedAt : stream.lastReceived();
        if (giveUpAt == null || failedAt.since(startedAt).compareTo(retryFor) > 0) {
          giveUpAt = failedAt.plus(retryFor);
          delay = INITIAL_RETRY_DELAY;
        }

        boolean mayFailEarly =
            waitUntil.hasPassed() && !request.options().isSet(Option.SKIP_IF_HELD);
        if (giveUpAt.hasPassed() || (mayFailEarly && pauseOutlasts(error, giveUpAt))) {
          throw error;
        }
        LOG.log(DEBUG, () -> "retrying " + original.describeKeys() + ": " + error.getMessage());
      } finally {
        if (stream.hasSeenPolicy()) {
          onPolicySeen.run();
        }
      }

      Threads.sleep(Durations.min(delay, giveUpAt.remaining()));
      delay = Durations.min(delay.multipliedBy(2), MAX_RETRY_DELAY);
      request = original.withRestOfWait(waitUntil.remaining());
    }
  }

  /** Returns whether only an existing policy can cause this failure. */
  private static boolean provesPolicy(UnavailableException error) {
    boolean isMoving =
        error.code().equals("policy_not_ready")
            && (error.reason().equals("HeldBack") || error.reason().equals("Draining"));
    return isMoving || error.code().startsWith("backend_");
  }

  private static boolean pauseOutlasts(UnavailableException error, Moment giveUpAt) {
    return error.code().equals("backend_recovering")
        && error.retryAfter().orElse(Duration.ZERO).compareTo(giveUpAt.remaining()) > 0;
  }

  /** Makes one attempt. Unless it returns a lease, it leaves no stream open. */
  static Optional<LeaseState> attempt(AcquireRequest request, LeaseStream stream, Moment giveUpAt)
      throws InterruptedException {
    if (Thread.interrupted()) {
      throw new InterruptedException();
    }

    var lease = new LeaseState(request, stream);
    Optional<InvalidException> marginError;
    boolean isStarted = false;
    try {
      stream.open(lease::onEvent, giveUpAt);
      Event outcome = awaitOutcome(lease.outcome(), stream, giveUpAt);
      if (outcome instanceof Event.AlreadyDone) {
        return Optional.empty();
      }
      if (!(outcome instanceof Event.Granted grant)) {
        throw refusal(outcome);
      }

      if (request.options().isSet(Option.RENEW_BY_CLIENT)) {
        stream.startRenewals(grant);
      }

      Duration margin = chooseMargin(request, grant);
      marginError = checkMargin(margin, grant);
      lease.start(marginError.isEmpty() ? margin : Duration.ZERO);
      isStarted = true;
    } finally {
      if (!isStarted) {
        // This leaves the queue, and releases a grant that raced with an interrupt
        // (invariant: Cancellation).
        stream.close(Durations.MAX);
      }
    }

    // The process may have been paused since the grant was sent. The release reports that loss.
    if (!lease.isHeld() || marginError.isPresent()) {
      lease.release();
      throw marginError.orElseThrow();
    }
    LOG.log(DEBUG, () -> "acquired " + request.describeKeys());
    return Optional.of(lease);
  }

  private static Event awaitOutcome(
      CompletableFuture<Event> outcome, LeaseStream stream, Moment giveUpAt)
      throws InterruptedException {
    while (true) {
      Moment lastReceived = stream.lastReceived();
      if (!Threads.await(outcome, giveUpAt.limit(lastReceived.plus(MAX_SILENCE).remaining()))) {
        // It may be this process that was paused.
        stream.poll();
      }
      if (outcome.isDone()) {
        return outcome.join();
      }

      if (giveUpAt.hasPassed()) {
        throw UnavailableException.noSidecar("the request timed out");
      }
      if (stream.lastReceived().equals(lastReceived)) {
        throw UnavailableException.noSidecar(
            "the sidecar has sent nothing for " + MAX_SILENCE.toSeconds() + " s");
      }
    }
  }

  private static PawlException refusal(Event outcome) {
    if (outcome instanceof Event.Refused refused) {
      // The error was created on the poller's thread, whose stack says nothing.
      refused.error().fillInStackTrace();
      return refused.error();
    }
    return UnavailableException.noSidecar(
        "no lease was granted: " + ((Event.Ended) outcome).detail());
  }

  private static Duration chooseMargin(AcquireRequest request, Event.Granted grant) {
    // A grant has at least half of its ttl left, unless maxHold is shorter. Scale the default down
    // in that case, or the lease could be lost before the work starts.
    long nanos = Math.min(grant.ttl().toNanos() / 10, grant.expiresIn().toNanos() / 5);
    return request.options().get(Option.MARGIN).orElse(Duration.ofNanos(nanos));
  }

  /** The sidecar renews only when two thirds of the ttl are left. */
  private static Optional<InvalidException> checkMargin(Duration margin, Event.Granted grant) {
    if (margin.plus(margin).compareTo(grant.ttl()) <= 0) {
      return Optional.empty();
    }

    return Optional.of(
        InvalidException.field(
            "margin is %s, but must be at most half of the ttl, which is %s; use a smaller margin or a longer ttl"
                .formatted(margin, grant.ttl())));
  }
}

package dev.pawl.client;

import static java.lang.System.Logger.Level.DEBUG;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import java.time.Duration;
import java.util.concurrent.CountDownLatch;
import java.util.function.Consumer;

/**
 * Renews a leader's lease every fifth of its ttl. It has a thread of its own, so that it neither
 * delays a loss signal nor waits for a handler.
 *
 * <p>The responses decide nothing, because the stream reports each new deadline and every loss. In
 * an outage, the sidecar holds a response back, but counts the request as a sign of life. So a
 * renewal times out when the next one is due.
 */
final class Renewer {
  private static final System.Logger LOG = System.getLogger(Renewer.class.getName());

  private final Event.Granted grant;
  private final Consumer<Duration> renew;
  private final Duration interval;
  private final CountDownLatch stopped = new CountDownLatch(1);
  private Moment dueAt;

  /** {@code renew} sends one renewal with the given timeout. */
  Renewer(Event.Granted grant, Consumer<Duration> renew) {
    this.grant = grant;
    this.renew = renew;
    this.interval = grant.ttl().dividedBy(5);
    this.dueAt = Moment.after(grant.deadline().fromNow().minus(interval.multipliedBy(4)));
  }

  void start() {
    Threads.startLoop("pawl-renewer", this::step);
  }

  /** Does not wait for a renewal that is in flight. */
  void stop() {
    stopped.countDown();
  }

  /** Sends the next renewal when it is due. Returns false if the thread has to end. */
  private boolean step() throws InterruptedException {
    if (stopped.await(dueAt.remaining().toNanos(), NANOSECONDS)) {
      return false;
    }

    dueAt = Moment.after(interval);
    try {
      renew.accept(interval);
    } catch (PawlException error) {
      String keys = String.join(", ", grant.tokens().keySet());
      LOG.log(DEBUG, () -> "a renewal of " + keys + " was not confirmed: " + error.getMessage());
    }
    return true;
  }
}

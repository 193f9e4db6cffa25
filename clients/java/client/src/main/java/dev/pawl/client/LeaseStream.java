package dev.pawl.client;

import java.time.Duration;
import java.util.Optional;
import java.util.function.Consumer;

/**
 * One acquire and its lease. Each call makes a single attempt, cannot be interrupted, and fails
 * with one of the four errors.
 */
interface LeaseStream {
  /**
   * Sends the acquire, unless that takes until {@code giveUpAt}. The listener may be called on any
   * thread, and must not block.
   */
  void open(Consumer<Event> listener, Moment giveUpAt);

  /** Returns when the sidecar last sent anything, or else when the stream was created. */
  Moment lastReceived();

  /** Returns whether an event has shown that the policy exists. The test double has them all. */
  default boolean hasSeenPolicy() {
    return true;
  }

  /** Delivers the events that have arrived, before it returns. It does not wait for more. */
  void poll();

  /**
   * Renews the lease until the release begins or the stream ends. A loss by the deadline does not
   * stop that, so the key stays locked while the work stops. The test double needs no renewals.
   */
  default void startRenewals(Event.Granted grant) {}

  void setMaxHold(Duration maxHold, Duration timeout);

  void release(Duration timeout);

  /** Releases a lease that the client has declared lost, which the sidecar logs and counts. */
  void giveUp(Duration timeout);

  /** Marks the run as done, and releases the lease. {@code keep} overrides that of the acquire. */
  void mark(Optional<Duration> keep, Duration timeout);

  /**
   * Ends the stream, which leaves the queue or releases the lease. If the sidecar is about to end
   * it, this waits for at most {@code timeout}, so that the connection can be reused.
   */
  void close(Duration timeout);
}

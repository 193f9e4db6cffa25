package dev.pawl.client;

import java.time.Duration;
import java.time.Instant;

/**
 * The end of a lease, on both clocks. The monotonic clock stops while the machine is suspended, and
 * the wall clock can be set back, so the earlier of the two counts.
 */
record Deadline(Moment monotonic, Instant validUntil) {
  /** Returns the deadline of an event that has just arrived, however long it was delayed. */
  static Deadline of(Duration expiresIn, Instant validUntil) {
    // In this order, a pause between the two clock reads can only make the deadline earlier.
    Moment arrivedAt = Moment.now();
    Duration validFor = Duration.between(Instant.now(), validUntil);
    return new Deadline(arrivedAt.plus(Durations.min(expiresIn, validFor)), validUntil);
  }

  /** Returns the time until the deadline, which is negative afterwards. */
  Duration fromNow() {
    Duration validFor = Duration.between(Instant.now(), validUntil);
    return Durations.min(monotonic.since(Moment.now()), validFor);
  }
}

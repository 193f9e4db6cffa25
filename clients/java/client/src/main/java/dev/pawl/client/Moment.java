package dev.pawl.client;

import java.time.Duration;

/** An instant of the monotonic clock. */
record Moment(long nanos) {
  static Moment now() {
    return new Moment(System.nanoTime());
  }

  static Moment after(Duration delay) {
    return now().plus(delay);
  }

  Moment plus(Duration delay) {
    return new Moment(nanos + delay.toNanos());
  }

  /** Returns the time from {@code earlier} to this moment, which may be negative. */
  Duration since(Moment earlier) {
    return Duration.ofNanos(nanos - earlier.nanos);
  }

  /** Returns the time until this moment, or zero if it has passed. */
  Duration remaining() {
    return Durations.max(since(now()), Duration.ZERO);
  }

  /** Shortens a timeout that would end after this moment. */
  Duration limit(Duration timeout) {
    return Durations.min(timeout, remaining());
  }

  boolean hasPassed() {
    return remaining().isZero();
  }
}

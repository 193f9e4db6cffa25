package dev.pawl.client;

import java.time.Duration;
import java.util.Map;
import java.util.OptionalInt;

/** What a {@link LeaseStream} reports. */
sealed interface Event {
  /** The caller has the lease. {@code expiresIn} was left when the sidecar sent the grant. */
  record Granted(
      Map<String, Long> tokens,
      OptionalInt permit,
      Duration ttl,
      Duration expiresIn,
      Deadline deadline)
      implements Event {}

  /** The lease has a new deadline. */
  record Renewed(Deadline deadline) implements Event {}

  /** The lease is lost or released, or the stream has ended. */
  record Ended(String reason, String detail) implements Event {
    static final Ended RELEASED = new Ended("released", "the lease was released");

    static Ended disconnected(String detail) {
      return new Ended("disconnected", detail);
    }
  }

  /** The acquire has failed. */
  record Refused(PawlException error) implements Event {}

  /** The occurrence is marked as done. */
  record AlreadyDone() implements Event {}
}

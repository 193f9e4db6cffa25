package dev.pawl.client;

import java.util.Optional;

/** The interface of both the sidecar's HTTP API and the test double. */
interface Transport {
  /** Returns the stream of an acquire that has not been sent yet. */
  LeaseStream newStream(AcquireRequest request);

  Optional<Holder> holder(String policy, String key);

  /** Returns a value that is equal for the transports of one sidecar. */
  Object identity();

  /** Fails if a {@code pawl run} that has started this process holds a key of the request. */
  default void checkEnclosingRuns(AcquireRequest request, Moment giveUpAt)
      throws InterruptedException {}

  default void closeIdleConnections() {}
}

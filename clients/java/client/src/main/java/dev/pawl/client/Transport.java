package dev.pawl.client;

import java.util.Optional;

/** The interface of both the sidecar's HTTP API and the test double. */
interface Transport {
  /** Returns the stream of an acquire that has not been sent yet. */
  LeaseStream newStream(AcquireRequest request);

  Optional<Holder> holder(String policy, String key);

  default void closeIdleConnections() {}
}

package dev.pawl.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.time.Duration;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Optional;

/** An acquire. It validates only what would not reach the sidecar intact. */
record AcquireRequest(String policy, List<String> keys, LockOptions options, Kind kind) {
  enum Kind {
    LOCK,
    TRY,
    ONCE
  }

  AcquireRequest {
    keys = List.copyOf(keys.size() > 1 ? new LinkedHashSet<>(keys) : keys);
    if (keys.isEmpty()) {
      throw InvalidException.key("the list of keys is empty; pass at least one key");
    }
    for (String key : keys) {
      // The encoding replaces an unpaired surrogate.
      if (!new String(key.getBytes(UTF_8), UTF_8).equals(key)) {
        throw InvalidException.key("the key " + key + " is not valid Unicode");
      }
    }
    boolean isReentrant = !options.get(Option.REENTRANT).orElse(false).equals(false);
    if (isReentrant && options.get(Option.PERMITS).isPresent()) {
      throw InvalidException.field("reentrant excludes permits; remove one of them");
    }
  }

  static String permitKey(String key, int permit) {
    return permit == 0 ? key : key + "~" + permit;
  }

  boolean isOnce() {
    return kind == Kind.ONCE;
  }

  boolean isTry() {
    return kind == Kind.TRY;
  }

  boolean isShared() {
    return options.isSet(Option.SHARED);
  }

  /** Returns whether the acquire may share a lease that it finds on its thread. */
  boolean sharesOwnLease() {
    return options.get(Option.REENTRANT).orElse(false).equals(true);
  }

  Optional<Share> passedShare() {
    return options.get(Option.REENTRANT).orElse(false) instanceof Lease outer
        ? Optional.of(outer.share())
        : Optional.empty();
  }

  /** Returns the wait, or nothing if the sidecar chooses it. {@link Durations#MAX} is unlimited. */
  Optional<Duration> waitLimit() {
    Optional<Duration> wait = options.get(Option.WAIT);
    Duration otherwise = isTry() ? Duration.ZERO : Durations.MAX;
    return options.isSet(Option.SKIP_IF_HELD) ? wait : Optional.of(wait.orElse(otherwise));
  }

  /** Returns the request for a retry, which waits only for the rest of a limited wait. */
  AcquireRequest withRestOfWait(Duration rest) {
    boolean isLimited = waitLimit().filter(wait -> !wait.equals(Durations.MAX)).isPresent();
    return isLimited ? withOptions(options.withWait(rest)) : this;
  }

  AcquireRequest withPolicy(String other) {
    return new AcquireRequest(other, keys, options, kind);
  }

  AcquireRequest withOptions(LockOptions other) {
    return new AcquireRequest(policy, keys, other, kind);
  }

  String describeKeys() {
    return String.join(", ", keys);
  }
}

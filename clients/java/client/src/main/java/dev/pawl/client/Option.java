package dev.pawl.client;

import java.time.Duration;
import java.util.Set;

/** A field of {@link LockOptions}. The constants are the only instances. */
final class Option<T> {
  static final Option<String> POLICY = new Option<>("policy", String.class);
  static final Option<String> OWNER = new Option<>("owner", String.class);
  static final Option<Duration> TTL = new Option<>("ttl", Duration.class);
  static final Option<Duration> PREFERRED_TTL = new Option<>("preferredTtl", Duration.class);
  static final Option<Duration> MAX_HOLD = new Option<>("maxHold", Duration.class);
  static final Option<Duration> MIN_HOLD = new Option<>("minHold", Duration.class);
  static final Option<Duration> MARGIN = new Option<>("margin", Duration.class);
  static final Option<Duration> WAIT = new Option<>("wait", Duration.class);
  static final Option<Duration> TIMEOUT = new Option<>("timeout", Duration.class);
  static final Option<Boolean> SHARED = new Option<>("shared", Boolean.class);

  /** A {@link Boolean}, or the outer {@link Lease}. */
  static final Option<Object> REENTRANT = new Option<>("reentrant", Object.class);

  static final Option<Integer> PERMITS = new Option<>("permits", Integer.class);
  static final Option<Boolean> RENEW_BY_CLIENT = new Option<>("renewByClient", Boolean.class);
  static final Option<String> OCCURRENCE = new Option<>("occurrence", String.class);
  static final Option<Duration> KEEP = new Option<>("keep", Duration.class);
  static final Option<Boolean> SKIP_IF_HELD = new Option<>("skipIfHeld", Boolean.class);

  /** The options that all four operations have. */
  static final Set<Option<?>> COMMON =
      Set.of(POLICY, OWNER, TTL, PREFERRED_TTL, MAX_HOLD, MIN_HOLD, MARGIN);

  private final String name;
  private final Class<T> type;

  private Option(String name, Class<T> type) {
    this.name = name;
    this.type = type;
  }

  String name() {
    return name;
  }

  Class<T> type() {
    return type;
  }

  @Override
  public String toString() {
    return name;
  }
}

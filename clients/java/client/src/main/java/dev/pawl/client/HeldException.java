package dev.pawl.client;

import java.time.Duration;
import java.util.Optional;

/** The key was still busy when the wait ended. */
public final class HeldException extends PawlException {
  private static final long serialVersionUID = 1L;

  private final transient Holder holder;

  HeldException(String message, String reason, Holder holder) {
    this(message, reason, null, holder);
  }

  HeldException(String message, String reason, Duration retryAfter, Holder holder) {
    super("held", message, reason, retryAfter);
    this.holder = holder;
  }

  /** {@return why the key is busy, such as {@code held}, {@code min_hold} or {@code lock_delay}} */
  @Override
  public String reason() {
    return super.reason();
  }

  /** {@return who has the key, if that is known} */
  public Optional<Holder> holder() {
    return Optional.ofNullable(holder);
  }

  /** Returns whether this refusal means that somebody else has taken on the work. */
  boolean allowsSkip() {
    return reason().equals("held") || reason().equals("min_hold");
  }
}

package dev.pawl.client;

import java.time.Duration;
import java.util.Optional;

/** An argument or a setting is wrong. Repeating the call does not help. */
public final class InvalidException extends PawlException {
  private static final long serialVersionUID = 1L;

  /** The field that the sidecar has refused, or null. */
  private final String field;

  /** The policy's limit of that field, or null. */
  private final Duration max;

  /** Whether the policy was not found, and the sidecar has no other either. */
  private final boolean hasNoPolicies;

  InvalidException(String code, String message) {
    this(code, message, "", null, null, null, false);
  }

  InvalidException(
      String code,
      String message,
      String reason,
      Duration retryAfter,
      String field,
      Duration max,
      boolean hasNoPolicies) {
    super(code, message, reason, retryAfter);
    this.field = field;
    this.max = max;
    this.hasNoPolicies = hasNoPolicies;
  }

  /** {@return the field that the sidecar has refused, with its name in the HTTP API} */
  public Optional<String> field() {
    return Optional.ofNullable(field);
  }

  /** {@return the policy's limit, if {@link #field()} is a duration that exceeds it} */
  public Optional<Duration> max() {
    return Optional.ofNullable(max);
  }

  boolean hasNoPolicies() {
    return hasNoPolicies;
  }

  static InvalidException field(String message) {
    return new InvalidException("invalid_field", message);
  }

  static InvalidException nested(String message) {
    return new InvalidException("nested_lock", message);
  }

  static InvalidException key(String message) {
    return new InvalidException("invalid_key", message);
  }
}

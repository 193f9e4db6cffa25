package dev.pawl.client;

import java.time.Duration;
import java.util.Optional;

/** The base class of the client's four errors. */
public abstract sealed class PawlException extends RuntimeException
    permits HeldException, LostException, UnavailableException, InvalidException {
  private static final long serialVersionUID = 1L;

  /** The error code. */
  private final String code;

  /** The reason, which may be empty. */
  private final String reason;

  /** The delay that the sidecar suggests, or null. */
  private final Duration retryAfter;

  PawlException(String code, String message, String reason, Duration retryAfter) {
    super(message);
    this.code = code;
    this.reason = reason;
    this.retryAfter = retryAfter;
  }

  /** {@return the sidecar's error code, or one that the client adds, such as {@code no_sidecar}} */
  public String code() {
    return code;
  }

  /** {@return the reason, such as {@code recovering} or {@code overloaded}, or an empty string} */
  public String reason() {
    return reason;
  }

  /** {@return when the sidecar suggests a retry, which in a recovery pause is the time left} */
  public Optional<Duration> retryAfter() {
    return Optional.ofNullable(retryAfter);
  }
}

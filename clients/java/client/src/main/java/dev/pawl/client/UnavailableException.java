package dev.pawl.client;

import java.time.Duration;

/** The sidecar or its backend could not serve the call. A later call may succeed. */
public final class UnavailableException extends PawlException {
  private static final long serialVersionUID = 1L;

  UnavailableException(String code, String message) {
    this(code, message, "", null);
  }

  UnavailableException(String code, String message, String reason, Duration retryAfter) {
    super(code, message, reason, retryAfter);
  }

  static UnavailableException noSidecar(String message) {
    return new UnavailableException("no_sidecar", message);
  }
}

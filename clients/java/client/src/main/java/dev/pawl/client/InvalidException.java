package dev.pawl.client;

import java.util.Optional;

/** An argument or a setting is wrong. Repeating the call does not help. */
public final class InvalidException extends PawlException {
  private static final long serialVersionUID = 1L;

  /** The field that the sidecar has refused, or null. */
  private final String field;

  InvalidException(String code, String message) {
    this(code, message, null);
  }

  InvalidException(String code, String message, String field) {
    super(code, message);
    this.field = field;
  }

  /** {@return the field that the sidecar has refused, with its name in the HTTP API} */
  public Optional<String> field() {
    return Optional.ofNullable(field);
  }

  static InvalidException field(String message) {
    return new InvalidException("invalid_field", message);
  }

  static InvalidException key(String message) {
    return new InvalidException("invalid_key", message);
  }
}

package dev.pawl.client;

/** An argument or a setting is wrong. Repeating the call does not help. */
public final class InvalidException extends PawlException {
  private static final long serialVersionUID = 1L;

  InvalidException(String code, String message) {
    super(code, message);
  }

  static InvalidException field(String message) {
    return new InvalidException("invalid_field", message);
  }

  static InvalidException key(String message) {
    return new InvalidException("invalid_key", message);
  }
}

package dev.pawl.client;

/** The base class of the client's four errors. */
public abstract sealed class PawlException extends RuntimeException
    permits HeldException, LostException, UnavailableException, InvalidException {
  private static final long serialVersionUID = 1L;

  /** The error code. */
  private final String code;

  PawlException(String code, String message) {
    super(message);
    this.code = code;
  }

  /** {@return the sidecar's error code, or one that the client adds, such as {@code no_sidecar}} */
  public String code() {
    return code;
  }
}

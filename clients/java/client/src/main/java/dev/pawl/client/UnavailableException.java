package dev.pawl.client;

/** The sidecar or its backend could not serve the call. A later call may succeed. */
public final class UnavailableException extends PawlException {
  private static final long serialVersionUID = 1L;

  UnavailableException(String code, String message) {
    super(code, message);
  }

  static UnavailableException noSidecar(String message) {
    return new UnavailableException("no_sidecar", message);
  }
}

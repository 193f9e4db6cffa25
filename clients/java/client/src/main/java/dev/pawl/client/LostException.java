package dev.pawl.client;

/** The lease has ended, so it does not protect the work. Another caller may have the key. */
public final class LostException extends PawlException {
  private static final long serialVersionUID = 1L;

  LostException(String message, String reason) {
    super("lease_lost", message, reason, null);
  }

  /**
   * Returns why the lease has ended.
   *
   * @return one of the sidecar's reasons, such as {@code not_owner} or {@code max_hold}, or one
   *     that the client adds: {@code deadline}, {@code disconnected} or {@code released}
   */
  @Override
  public String reason() {
    return super.reason();
  }
}

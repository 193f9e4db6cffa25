package dev.pawl.client;

/**
 * The work of a job or a leader. Its thread is interrupted when its lease is lost.
 *
 * <p><strong>The work must not swallow an interrupt.</strong> It has to throw, or return with the
 * thread still interrupted. Otherwise a job that has stopped early is marked as done.
 *
 * <p><strong>In a transaction, the work must throw after a loss</strong>, because a return commits
 * the part that is done. Spring's {@code @Transactional} also needs {@code rollbackFor =
 * Exception.class}, or it commits after an {@link InterruptedException}.
 *
 * <p><strong>The work must be complete when it returns.</strong> Wait inside it, for example with
 * {@code join()} or {@code block()}. The client notices an {@code @Async} method that still runs,
 * or a {@code Mono} without a subscriber, only if that is the result of a {@link ValueWork}.
 *
 * @param <E> the checked exception that the work may throw
 */
@FunctionalInterface
public interface Work<E extends Exception> {
  /**
   * Does the work.
   *
   * @param lease the lease that protects the work, which the client releases afterwards
   * @throws E if the work fails
   * @throws InterruptedException if the work stops because its thread was interrupted
   */
  void run(Lease lease) throws E, InterruptedException;
}

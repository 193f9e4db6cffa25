package dev.pawl.client;

/**
 * Work that has a result. Its thread is interrupted when its lease is lost.
 *
 * <p><strong>In a transaction, the work must throw after a loss</strong>, because a return commits
 * the part that is done. Spring's {@code @Transactional} also needs {@code rollbackFor =
 * Exception.class}, or it commits after an {@link InterruptedException}.
 *
 * <p><strong>The work must be complete when it returns.</strong> A result that is a {@code
 * Publisher}, such as a {@code Mono}, causes an {@link InvalidException}. So does a {@code Future}
 * or a {@code CompletionStage} that has not succeeded. The key is released, although work that has
 * started goes on.
 *
 * @param <T> the result
 * @param <E> the checked exception that the work may throw
 */
@FunctionalInterface
public interface ValueWork<T, E extends Exception> {
  /**
   * Does the work.
   *
   * @param lease the lease that protects the work, which the client releases afterwards
   * @return the result, which may be null
   * @throws E if the work fails
   * @throws InterruptedException if the work stops because its thread was interrupted
   */
  T run(Lease lease) throws E, InterruptedException;
}

package dev.pawl.client;

/**
 * Work that has a result. The rules of {@link Work} apply to it too.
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
// As a subtype, it takes precedence for a lambda that fits both, so that its result is not dropped.
@SuppressWarnings("FunctionalInterfaceMethodChanged")
public interface ValueWork<T, E extends Exception> extends Work<E> {
  /**
   * Does the work.
   *
   * @param lease the lease that protects the work, which the client releases afterwards
   * @return the result, which may be null
   * @throws E if the work fails
   * @throws InterruptedException if the work stops because its thread was interrupted
   */
  T call(Lease lease) throws E, InterruptedException;

  /**
   * Does the work, and drops its result.
   *
   * @throws InvalidException if the result shows that the work is incomplete
   */
  @Override
  default void run(Lease lease) throws E, InterruptedException {
    DeferredWork.refuse(call(lease));
  }
}

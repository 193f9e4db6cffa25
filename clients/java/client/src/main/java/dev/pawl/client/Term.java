package dev.pawl.client;

import java.util.Optional;
import java.util.concurrent.CompletableFuture;

/**
 * One term of a leader.
 *
 * <p>The work has a thread of its own, because a thread cannot tell two interrupts apart. A loss
 * and a request to stop often coincide, when a pod and its sidecar are terminated together. On the
 * caller's thread, the request could be taken for the loss, and the campaign would go on.
 */
final class Term {
  private Term() {}

  /**
   * Runs the work, and then closes the lease. An interrupt is passed on to the work.
   *
   * @return the loss that ended the term, or nothing if the work returned while it led
   */
  @SuppressWarnings("unchecked") // The work can throw no other checked exception.
  static <E extends Exception> Optional<LostException> run(Lease lease, Work<E> work)
      throws E, InterruptedException {
    Throwable failure = null;
    try (lease) {
      failure = runOnOwnThread(lease, work);
    } catch (LostException lost) {
      if (!(failure instanceof Error)) {
        lost.initCause(failure);
        return Optional.of(lost);
      }
    }

    if (failure instanceof Error error) {
      throw error;
    }
    if (failure != null) {
      throw (E) failure;
    }
    return Optional.empty();
  }

  /** Returns the work's own exception, or null. It never ends before the work does. */
  private static Throwable runOnOwnThread(Lease lease, Work<?> work) throws InterruptedException {
    var result = new CompletableFuture<Throwable>();
    Runnable task =
        () -> {
          try {
            OwnLeases.add(lease.share());
            work.run(lease.interruptOnLoss());
            result.complete(null);
          } catch (Throwable failure) {
            result.complete(failure);
          }
        };

    var thread = new Thread(task, "pawl-leader");
    thread.start();
    try {
      Threads.await(result, Durations.MAX);
      return result.join();
    } catch (InterruptedException interrupt) {
      thread.interrupt();
      Optional.ofNullable(Threads.join(result)).ifPresent(interrupt::addSuppressed);
      throw interrupt;
    }
  }
}

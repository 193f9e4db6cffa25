package dev.pawl.client;

import java.util.Arrays;
import java.util.Set;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;

/** Recognizes results that stand for work which would run after the release, or never. */
final class DeferredWork {
  /** These are names, so that the client need not depend on Reactive Streams. */
  private static final Set<String> PUBLISHERS =
      Set.of("java.util.concurrent.Flow$Publisher", "org.reactivestreams.Publisher");

  private static final String AWAIT_FUTURE = "join() or get()";

  private DeferredWork() {}

  /**
   * Throws {@link InvalidException} for a publisher, and for a future that has not succeeded. This
   * does not block.
   */
  static void refuse(Object result) throws InterruptedException {
    if (result instanceof CompletionStage<?> stage) {
      requireSuccess(toFuture(stage));
    } else if (result instanceof Future<?> future) {
      requireSuccess(future);
    } else if (result != null && isPublisher(result.getClass())) {
      throw refusal(result, "block() or blockLast()");
    }
  }

  /** A stage has no method that tells its state, and need not support this conversion. */
  private static Future<?> toFuture(CompletionStage<?> stage) {
    try {
      return stage.toCompletableFuture();
    } catch (UnsupportedOperationException e) {
      throw refusal(stage, AWAIT_FUTURE);
    }
  }

  private static void requireSuccess(Future<?> future) throws InterruptedException {
    if (!future.isDone()) {
      throw refusal(future, AWAIT_FUTURE);
    }

    // On an interrupted thread, Guava's futures throw even if they are done.
    boolean wasInterrupted = Thread.interrupted();
    try {
      refuse(future.get());
    } catch (ExecutionException | CancellationException failure) {
      // After a timeout or a cancellation, the future's work may still run.
      InvalidException refusal = refusal(future, AWAIT_FUTURE);
      refusal.initCause(failure);
      throw refusal;
    } finally {
      if (wasInterrupted) {
        Thread.currentThread().interrupt();
      }
    }
  }

  private static boolean isPublisher(Class<?> type) {
    return type != null
        && (PUBLISHERS.contains(type.getName())
            || isPublisher(type.getSuperclass())
            || Arrays.stream(type.getInterfaces()).anyMatch(DeferredWork::isPublisher));
  }

  private static InvalidException refusal(Object result, String methods) {
    return InvalidException.field(
        ("the work must be complete when it returns, but its result is a %s; "
                + "wait for it inside the work, for example with %s")
            .formatted(result.getClass().getName(), methods));
  }
}

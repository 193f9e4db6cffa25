package dev.pawl.client;

import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.CompletableFuture.completedStage;
import static java.util.concurrent.CompletableFuture.failedFuture;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import java.io.IOException;
import java.time.Duration;
import java.util.Arrays;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;
import org.junit.jupiter.api.Tag;
import org.junit.jupiter.api.Test;
import reactor.adapter.JdkFlowAdapter;
import reactor.core.publisher.Flux;
import reactor.core.publisher.Mono;

/** The results that stand for work which may outlive the lock. */
@Tag("quick")
class DeferredWorkTest {
  private final PawlClient pawl = PawlClient.builder().sidecar(new MemorySidecar()).build();

  @Test
  void aDeferredResultIsRefusedAndItsKeyReleased() throws Exception {
    var cancelled = new CompletableFuture<>();
    cancelled.cancel(true);
    List<Object> results =
        List.of(
            new CompletableFuture<>(),
            new CompletableFuture<>().minimalCompletionStage(),
            new FutureTask<>(() -> 42),
            cancelled,
            Mono.fromCallable(() -> 42),
            Flux.range(0, 2),
            JdkFlowAdapter.publisherToFlowPublisher(Flux.range(0, 2)),
            completedFuture(Mono.fromCallable(() -> 42)));

    for (Object result : results) {
      assertThatThrownBy(() -> pawl.withLock("k", lease -> result), "%s", result)
          .isInstanceOf(InvalidException.class)
          .hasMessageContaining("wait for it inside the work");
      pawl.lock("k", Duration.ZERO).close();
    }
  }

  @Test
  void theRefusalOfAFailedFutureKeepsItsError() {
    var error = new IOException("declined");

    assertThatThrownBy(() -> pawl.withLock("k", lease -> failedFuture(error)))
        .isInstanceOf(InvalidException.class)
        .hasRootCause(error);
  }

  @Test
  void aJobWhoseFutureHasNotSucceededIsNotMarked() throws Exception {
    var error = new IOException("declined");
    LockOptions today = LockOptions.defaults().withOccurrence("today").withWait(Duration.ZERO);

    assertThatThrownBy(() -> pawl.once("k", "today", lease -> failedFuture(error)))
        .isInstanceOf(InvalidException.class)
        .hasRootCause(error);
    assertThatThrownBy(() -> pawl.once("k", today, DeferredWorkTest::startReport))
        .isInstanceOf(InvalidException.class);

    assertThat(pawl.once("k", today, lease -> completedFuture(42))).isTrue();
    assertThat(pawl.once("k", today, lease -> {})).isFalse();
  }

  @Test
  void aLeaderWhoseFutureHasNotSucceededFails() throws Exception {
    var error = new IOException("declined");

    assertThatThrownBy(() -> pawl.lead("k", lease -> failedFuture(error)))
        .isInstanceOf(InvalidException.class)
        .hasRootCause(error);
    assertThatThrownBy(() -> pawl.lead("k", LockOptions.defaults(), DeferredWorkTest::startReport))
        .isInstanceOf(InvalidException.class);
    pawl.lock("k", Duration.ZERO).close();
  }

  @Test
  void aCompleteResultIsReturned() throws Exception {
    var task = new FutureTask<>(() -> 42);
    task.run();
    Subscriber subscriber = channel -> {};

    for (Object result :
        Arrays.asList(completedFuture(42), completedStage(42), task, subscriber, null)) {
      Object returned = pawl.withLock("k", lease -> result);
      assertThat(returned).isSameAs(result);
    }
  }

  @Test
  void anInterruptDoesNotCostAFutureThatHasSucceeded() throws Exception {
    FutureTask<Integer> task =
        new FutureTask<>(() -> 42) {
          @Override
          public Integer get() throws InterruptedException, ExecutionException {
            if (Thread.interrupted()) {
              throw new InterruptedException();
            }
            return super.get();
          }
        };

    Object returned =
        pawl.withLock(
            "k",
            lease -> {
              task.run();
              Thread.currentThread().interrupt();
              return task;
            });

    assertThat(Thread.interrupted()).isTrue();
    assertThat(returned).isSameAs(task);
  }

  private static CompletableFuture<Void> startReport(Lease lease) {
    return new CompletableFuture<>();
  }

  /** An ordinary object, such as a Redis client. */
  interface Subscriber {
    void subscribe(String channel);
  }
}

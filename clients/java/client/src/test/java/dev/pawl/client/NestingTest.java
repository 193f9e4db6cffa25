package dev.pawl.client;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import java.time.Duration;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ForkJoinPool;
import java.util.concurrent.ForkJoinTask;
import java.util.concurrent.RecursiveTask;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.IntConsumer;
import java.util.stream.IntStream;
import org.junit.jupiter.api.Tag;
import org.junit.jupiter.api.Test;

/** What the conformance suite cannot show of nested locks: tasks that share a thread. */
@Tag("quick")
class NestingTest {
  private static final LockOptions REENTRANT = LockOptions.defaults().withReentrant(true);

  private final PawlClient pawl = PawlClient.builder().sidecar(new MemorySidecar()).build();

  @Test
  void aJoinLendsNoLeaseToTheTaskThatItRuns() throws Exception {
    try (var pool = new ForkJoinPool(1)) {
      Callable<Long> holder =
          () ->
              pawl.withLock(
                  "k",
                  _ -> {
                    // The only worker runs both tasks while it waits for the first.
                    var own = CompletableFuture.runAsync(() -> {}, pool);
                    var stranger = CompletableFuture.supplyAsync(() -> deposit(REENTRANT), pool);
                    own.join();
                    return stranger.join();
                  });

      assertThatThrownBy(pool.submit(holder)::get)
          .rootCause()
          .isInstanceOf(InvalidException.class)
          .hasMessageContaining("withReentrant(lease)");
    }
  }

  @Test
  void aFutureLendsNoLeaseToItsCallbacks() throws Exception {
    var event = new CompletableFuture<LockOptions>();
    CompletableFuture<Long> stranger = event.thenApply(this::deposit);

    try (var _ = pawl.lock("k")) {
      event.complete(REENTRANT);
    }
    assertThatThrownBy(stranger::join).hasCauseInstanceOf(InvalidException.class);
  }

  @Test
  @SuppressWarnings("serial")
  void nestingInsideOneTaskWorksOnAnyThread() {
    class Job extends RecursiveTask<Boolean> {
      @Override
      protected Boolean compute() {
        try (Lease outer = pawl.lock("k")) {
          return nest() == outer.token();
        } catch (InterruptedException interrupt) {
          throw new AssertionError(interrupt);
        }
      }

      private long nest() {
        return deposit(REENTRANT);
      }
    }

    assertThat(new Job().invoke()).isTrue();
    assertThat(ForkJoinTask.adapt(() -> new Job().invoke()).fork().join()).isTrue();
  }

  @Test
  void theTasksOfAParallelStreamTakeTurnsInsideAPassedLease() throws Exception {
    var balance = new AtomicInteger();

    try (Lease outer = pawl.lock("k")) {
      IntConsumer deposit =
          _ ->
              withLock(
                  REENTRANT.withReentrant(outer),
                  _ -> {
                    int read = balance.get();
                    assertThat(deposit(REENTRANT)).isEqualTo(outer.token());
                    Thread.sleep(1);
                    return balance.getAndSet(read + 1);
                  });
      IntStream.range(0, 100).parallel().forEach(deposit);
    }
    assertThat(balance).hasValue(100);
  }

  @Test
  void aTaskDoesNotWaitForTheTurnOfOneBelowIt() throws Exception {
    try (Lease outer = pawl.lock("k");
        Lease inner = pawl.lock("k", REENTRANT.withReentrant(outer))) {
      var sibling = ForkJoinTask.adapt(() -> deposit(REENTRANT.withReentrant(outer)));
      assertThatThrownBy(sibling::invoke).isInstanceOf(InvalidException.class);

      var child = ForkJoinTask.adapt(() -> deposit(REENTRANT.withReentrant(inner)));
      assertThat(child.invoke()).isEqualTo(outer.token());
    }
  }

  private long deposit(LockOptions options) {
    return withLock(options, Lease::token);
  }

  private <T> T withLock(LockOptions options, ValueWork<T, InterruptedException> work) {
    try {
      return pawl.withLock("k", options.withWait(Duration.ofSeconds(30)), work);
    } catch (InterruptedException interrupt) {
      throw new AssertionError(interrupt);
    }
  }
}

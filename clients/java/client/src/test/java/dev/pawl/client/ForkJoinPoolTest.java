package dev.pawl.client;

import static org.assertj.core.api.Assertions.assertThat;

import java.time.Duration;
import java.util.concurrent.Callable;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ForkJoinPool;
import org.junit.jupiter.api.Tag;
import org.junit.jupiter.api.Test;

/** No wait may starve a pool with one worker, which is the common pool on one or two CPUs. */
@Tag("quick")
class ForkJoinPoolTest {
  private final MemorySidecar sidecar = new MemorySidecar();
  private final PawlClient pawl = PawlClient.builder().sidecar(sidecar).build();

  @Test
  void aLeaderIsReplaced() throws Exception {
    var isLeading = new CountDownLatch(1);
    Work<RuntimeException> work =
        lease -> {
          isLeading.countDown();
          new CountDownLatch(1).await();
        };

    assertWorkerIsReplaced(() -> lead(work), isLeading);
  }

  @Test
  void aCandidateInAnOutageIsReplaced() throws Exception {
    sidecar.fail();
    assertWorkerIsReplaced(() -> lead(lease -> {}));
  }

  @Test
  void aCallerThatRetriesIsReplaced() throws Exception {
    PawlClient retrying =
        PawlClient.builder().sidecar(sidecar).retryFor(Duration.ofHours(1)).build();

    sidecar.fail();
    assertWorkerIsReplaced(() -> retrying.lock("k"));
  }

  private Void lead(Work<RuntimeException> work) throws InterruptedException {
    pawl.lead("k", work);
    return null;
  }

  private static void assertWorkerIsReplaced(Callable<?> wait) throws InterruptedException {
    var hasStarted = new CountDownLatch(1);
    assertWorkerIsReplaced(
        () -> {
          hasStarted.countDown();
          return wait.call();
        },
        hasStarted);
  }

  private static void assertWorkerIsReplaced(Callable<?> wait, CountDownLatch hasStarted)
      throws InterruptedException {
    var pool = new ForkJoinPool(1);
    try {
      var _ = pool.submit(wait);
      hasStarted.await();
      assertThat(pool.submit(() -> "unrelated")).succeedsWithin(Duration.ofSeconds(30));
    } finally {
      pool.shutdownNow();
      pool.close();
    }
  }
}

package dev.pawl.client;

import static java.util.concurrent.TimeUnit.SECONDS;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import dev.pawl.testsupport.Sidecar;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import java.util.concurrent.atomic.AtomicBoolean;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.condition.EnabledForJreRange;
import org.junit.jupiter.api.condition.JRE;
import org.junit.jupiter.api.io.TempDir;

/** The client on virtual threads. Run it on Java 21, because monitors do not pin since Java 24. */
@EnabledForJreRange(min = JRE.JAVA_21)
class VirtualThreadTest {
  @Test
  void aWaiterDoesNotPinItsCarrier(@TempDir Path directory) throws Exception {
    try (Sidecar sidecar = Sidecar.start(directory, "{\"backend\": {\"memory\": {}}}")) {
      PawlClient pawl = PawlClient.builder().url(sidecar.url()).build();
      Lease first = pawl.lock("k");

      // There are more waiters than carriers, so the last ones start only if the others unmount.
      int count = Runtime.getRuntime().availableProcessors() + 8;
      var started = new CountDownLatch(count);
      Callable<Long> waiter =
          () -> {
            started.countDown();
            try (Lease lease = pawl.lock("k")) {
              return lease.token();
            }
          };
      var tokens = new ArrayList<Future<Long>>();
      for (int i = 0; i < count; i++) {
        tokens.add(startVirtualThread(waiter));
      }

      try (first) {
        assertThat(started.await(30, SECONDS)).as("all waiters have started").isTrue();
      }
      for (Future<Long> token : tokens) {
        assertThat(token.get()).isGreaterThan(first.token());
      }
    }
  }

  @Test
  void aLossInterruptsAVirtualThread() throws Exception {
    var sidecar = new MemorySidecar();
    PawlClient pawl = PawlClient.builder().sidecar(sidecar).build();
    Work<RuntimeException> work =
        lease -> {
          sidecar.lose("k");
          Thread.sleep(60_000);
        };

    Future<Boolean> run = startVirtualThread(() -> pawl.once("k", "today", work));
    assertThatThrownBy(run::get)
        .hasCauseInstanceOf(LostException.class)
        .hasRootCauseInstanceOf(InterruptedException.class);
  }

  @Test
  void virtualThreadsWithoutACarrierDelayNoSignal(@TempDir Path directory) throws Exception {
    try (Sidecar sidecar = Sidecar.start(directory, "{\"backend\": {\"memory\": {}}}")) {
      PawlClient pawl = PawlClient.builder().url(sidecar.url()).build();
      for (int round = 0; round < 5; round++) {
        Lease checked = pawl.lock("checked/" + round, endingAfter(Duration.ofSeconds(1)));
        Lease other = pawl.lock("other/" + round, endingAfter(Duration.ofMillis(1200)));
        var signal = new CountDownLatch(1);
        other.onLost(lost -> signal.countDown());

        var isOver = new AtomicBoolean();
        try {
          occupyCarriers(checked::isHeld, isOver);
          assertThat(signal.await(10, SECONDS)).as("the loss is signalled").isTrue();
        } finally {
          isOver.set(true);
        }
      }
    }
  }

  private static LockOptions endingAfter(Duration maxHold) {
    return LockOptions.defaults().withMaxHold(maxHold);
  }

  /** Repeats an action on every carrier. A thread that parks loses its carrier until the end. */
  private static void occupyCarriers(Runnable action, AtomicBoolean isOver) throws Exception {
    for (Runnable step : List.<Runnable>of(action, Thread::onSpinWait)) {
      for (int i = 0; i < Runtime.getRuntime().availableProcessors(); i++) {
        var unused =
            startVirtualThread(
                () -> {
                  while (!isOver.get()) {
                    step.run();
                  }
                  return null;
                });
      }
      Thread.sleep(30);
    }
  }

  /** Uses reflection, because the tests are compiled for Java 17. */
  private static <T> Future<T> startVirtualThread(Callable<T> work) throws Exception {
    var task = new FutureTask<>(work);
    Thread.class.getMethod("startVirtualThread", Runnable.class).invoke(null, task);
    return task;
  }
}

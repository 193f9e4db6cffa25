package dev.pawl.client;

import static java.util.concurrent.TimeUnit.SECONDS;
import static org.assertj.core.api.Assertions.assertThat;

import java.lang.management.ManagementFactory;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.Tag;
import org.junit.jupiter.api.Test;

/** When the thread of the timers wakes up. */
@Tag("quick")
class TimerTest {
  @Test
  void shortLeasesDoNotWakeTheThread() throws Exception {
    Thread thread = threadAfter(Duration.ZERO);
    long before = countWaits(thread);

    for (int i = 0; i < 100; i++) {
      Timer timer = Timer.schedule(Duration.ofSeconds(9), () -> {});
      Thread.sleep(1);
      timer.cancel();
    }
    assertThat(countWaits(thread) - before).isLessThan(20);
  }

  @Test
  void aCancelledTimerDelaysNoOther() throws Exception {
    Timer.schedule(Duration.ofSeconds(50), () -> {}).cancel();
    assertThat(threadAfter(Duration.ofMillis(10)).getName()).isEqualTo("pawl-timer");

    Timer.schedule(Duration.ofMillis(10), () -> {}).cancel();
    assertThat(threadAfter(Duration.ofMillis(50)).getName()).isEqualTo("pawl-timer");
  }

  /** Waits for a timer, and returns the thread that has run it. */
  private static Thread threadAfter(Duration delay) throws Exception {
    var thread = new CompletableFuture<Thread>();
    Timer.schedule(delay, () -> thread.complete(Thread.currentThread()));
    return thread.get(20, SECONDS);
  }

  private static long countWaits(Thread thread) {
    return ManagementFactory.getThreadMXBean().getThreadInfo(thread.threadId()).getWaitedCount();
  }
}

package dev.pawl.client;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import java.io.InputStream;
import java.nio.ByteBuffer;
import java.nio.channels.Channels;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import org.junit.jupiter.api.Tag;
import org.junit.jupiter.api.Test;

/** How losses and interrupts meet, which the conformance suite cannot see. */
@Tag("quick")
class InterruptionTest {
  private final MemorySidecar sidecar = new MemorySidecar();
  private final PawlClient pawl = PawlClient.builder().sidecar(sidecar).build();

  @Test
  void aLossInterruptsTheBlockAndIsSuppressedByItsException() {
    assertThatThrownBy(
            () -> {
              try (Lease lease = pawl.lock("k").interruptOnLoss()) {
                lease.check();
                sidecar.lose("k");
                Thread.sleep(60_000);
              }
            })
        .isInstanceOf(InterruptedException.class)
        .satisfies(
            error ->
                assertThat(error.getSuppressed())
                    .singleElement()
                    .isInstanceOf(LostException.class));
  }

  @Test
  void aFailedCheckLeavesTheBlockAsALoss() {
    assertThatThrownBy(
            () -> {
              try (Lease lease = pawl.lock("k")) {
                sidecar.lose("k");
                lease.check();
              }
            })
        .isInstanceOf(LostException.class);
  }

  @Test
  void closingClearsTheInterruptOfALoss() throws Exception {
    Lease lease = pawl.lock("k").interruptOnLoss();
    sidecar.lose("k");
    while (!Thread.currentThread().isInterrupted()) {
      Thread.onSpinWait();
    }

    assertThatThrownBy(lease::close).isInstanceOf(LostException.class);
    assertThat(Thread.interrupted()).isFalse();
  }

  @Test
  void handlersThatBlockDelayNoInterrupt() throws Exception {
    var mayReturn = new CompletableFuture<Void>();
    Lease lease = pawl.lock("k");
    for (int i = 0; i < 100; i++) {
      lease.onLost(lost -> mayReturn.join());
    }

    lease.interruptOnLoss();
    sidecar.lose("k");
    try {
      assertThatThrownBy(() -> Thread.sleep(10_000)).isInstanceOf(InterruptedException.class);
    } finally {
      mayReturn.complete(null);
    }
    assertThatThrownBy(lease::close).isInstanceOf(LostException.class);
  }

  @Test
  void anInterruptThatBlocksDelaysNoOtherLease() throws Exception {
    var stream = new StalledStream();
    var download =
        new FutureTask<Integer>(
            () -> {
              try (Lease lease = pawl.lock("download").interruptOnLoss()) {
                lease.check();
                return Channels.newChannel(stream).read(ByteBuffer.allocate(1));
              }
            });
    new Thread(download).start();
    stream.isReading.await();

    Lease other = pawl.lock("other").interruptOnLoss();
    sidecar.lose("download");
    stream.isClosing.await();
    sidecar.lose("other");
    try {
      assertThatThrownBy(() -> Thread.sleep(10_000)).isInstanceOf(InterruptedException.class);
    } finally {
      stream.mayEnd.complete(null);
    }
    assertThatThrownBy(other::close).isInstanceOf(LostException.class);
  }

  @Test
  void anInterruptFromBeforeTheLossIsKept() {
    var interrupter = new Interrupter();
    Thread.currentThread().interrupt();

    interrupter.interrupt();
    interrupter.stop();
    assertThat(Thread.interrupted()).isTrue();
  }

  @Test
  void aNestedLeaseDoesNotSwallowTheInterruptOfAnOuterOne() {
    for (boolean isConsumed : new boolean[] {false, true}) {
      for (boolean isOuterFirst : new boolean[] {false, true}) {
        var outer = new Interrupter();
        var inner = new Interrupter();
        (isOuterFirst ? outer : inner).interrupt();
        (isOuterFirst ? inner : outer).interrupt();
        if (isConsumed) {
          assertThat(Thread.interrupted()).isTrue();
        }

        inner.stop();
        assertThat(Thread.currentThread().isInterrupted()).isTrue();
        outer.stop();
        assertThat(Thread.interrupted()).isFalse();
      }
    }
  }

  @Test
  void aLateSignalDoesNotInterruptAfterTheClose() {
    var interrupter = new Interrupter();
    interrupter.stop();

    interrupter.interrupt();
    assertThat(Thread.interrupted()).isFalse();
  }

  @Test
  void onceReportsTheInterruptOfALossAsThatLoss() throws Exception {
    assertThatThrownBy(
            () ->
                pawl.once(
                    "k",
                    "today",
                    lease -> {
                      sidecar.lose("k");
                      Thread.sleep(60_000);
                    }))
        .isInstanceOf(LostException.class)
        .hasCauseInstanceOf(InterruptedException.class);

    assertThat(pawl.once("k", "today", lease -> {})).isTrue();
  }

  @Test
  void anInterruptedLeaderKeepsTheKeyUntilItsWorkHasEnded() throws Exception {
    var work = new SlowWork();
    Leader leader = startLeader(work);

    leader.thread.interrupt();
    work.isStopping.await();
    assertThat(pawl.tryLock("k")).isEmpty();

    work.mayEnd.complete(null);
    assertThatThrownBy(leader.result::get).hasCauseInstanceOf(InterruptedException.class);
    pawl.lock("k", Duration.ZERO).close();
  }

  @Test
  void anInterruptThatCoincidesWithALossEndsTheCampaign() throws Exception {
    var work = new SlowWork();
    Leader leader = startLeader(work);

    sidecar.lose("k");
    work.isStopping.await();
    leader.thread.interrupt();

    work.mayEnd.complete(null);
    assertThatThrownBy(leader.result::get).hasCauseInstanceOf(InterruptedException.class);
  }

  @Test
  void theLossOfAnotherLeaseEndsALeaderLikeAnyError() {
    assertThatThrownBy(
            () ->
                pawl.lead(
                    "k",
                    lease -> {
                      try (Lease inner = pawl.lock("inner")) {
                        sidecar.lose("inner");
                        inner.check();
                      }
                    }))
        .isInstanceOf(LostException.class)
        .hasMessageContaining("inner");
  }

  private Leader startLeader(SlowWork work) throws InterruptedException {
    var result =
        new FutureTask<Void>(
            () -> {
              pawl.lead("k", work);
              return null;
            });
    var thread = new Thread(result);
    thread.start();

    work.hasStarted.await();
    return new Leader(thread, result);
  }

  private record Leader(Thread thread, Future<Void> result) {}

  /** Like the stream of an {@code HttpURLConnection}, it cannot be closed during a read. */
  private static final class StalledStream extends InputStream {
    final CountDownLatch isReading = new CountDownLatch(1);
    final CountDownLatch isClosing = new CountDownLatch(1);
    final CompletableFuture<Void> mayEnd = new CompletableFuture<>();

    @Override
    public int read() {
      isReading.countDown();
      mayEnd.join();
      return -1;
    }

    @Override
    public int read(byte[] buffer, int offset, int length) {
      return read();
    }

    @Override
    public void close() {
      isClosing.countDown();
      mayEnd.join();
    }
  }

  /** Work that runs until it is interrupted, and then is slow to stop. */
  private static final class SlowWork implements Work<RuntimeException> {
    final CountDownLatch hasStarted = new CountDownLatch(1);
    final CountDownLatch isStopping = new CountDownLatch(1);
    final CompletableFuture<Void> mayEnd = new CompletableFuture<>();

    @Override
    public void run(Lease lease) throws InterruptedException {
      hasStarted.countDown();
      try {
        new CountDownLatch(1).await();
      } finally {
        isStopping.countDown();
        mayEnd.join();
      }
    }
  }
}

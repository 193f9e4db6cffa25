package dev.pawl.client;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import com.google.gson.JsonObject;
import dev.pawl.client.AcquireRequest.Kind;
import java.net.InetSocketAddress;
import java.time.Duration;
import java.time.Instant;
import java.time.temporal.ChronoUnit;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CountDownLatch;
import java.util.function.Consumer;
import java.util.logging.Logger;
import org.junit.jupiter.api.Tag;
import org.junit.jupiter.api.Test;

/** What the Java client adds to the contract of all clients. */
@Tag("quick")
class PawlClientTest {
  private static final LockOptions DEFAULTS = LockOptions.defaults();

  private final MemorySidecar sidecar = new MemorySidecar();
  private final PawlClient pawl = PawlClient.builder().sidecar(sidecar).build();

  @Test
  void anOptionOfAnotherOperationIsRefused() {
    assertThatThrownBy(() -> pawl.tryLock("k", DEFAULTS.withWait(Duration.ofSeconds(1))))
        .isInstanceOf(InvalidException.class)
        .hasMessageContaining("tryLock does not support the option wait");
    assertThatThrownBy(() -> pawl.lock("k", DEFAULTS.withOccurrence("today")))
        .isInstanceOf(InvalidException.class);
    assertThatThrownBy(() -> pawl.lock("k", DEFAULTS.withRenewByClient(true)))
        .isInstanceOf(InvalidException.class);
    assertThatThrownBy(() -> pawl.lead("k", DEFAULTS.withShared(true), lease -> {}))
        .isInstanceOf(InvalidException.class);
  }

  @Test
  void aHostMayHaveAnUnderscore() {
    for (String host : List.of("pawl_sidecar", "_a.b_", "[::1]")) {
      String url = "http://" + host + ":4600";
      PawlClient.builder().url(url).build().close();
      assertThat(HttpTransport.parseUrl(url))
          .isEqualTo(InetSocketAddress.createUnresolved(host, 4600));
    }

    for (String rest : List.of(":4600", "a_b:port", "a_b:65536", "$(A_B):1", "me@a_b", "a_b/v1")) {
      assertThatThrownBy(() -> PawlClient.builder().url("http://" + rest).build(), "%s", rest)
          .isInstanceOf(InvalidException.class);
    }
  }

  @Test
  void withLockReturnsTheValueAndReleasesTheKey() throws Exception {
    boolean wasBusy = pawl.withLock("k", lease -> pawl.tryLock("k").isEmpty());

    assertThat(wasBusy).isTrue();
    pawl.lock("k", Duration.ZERO).close();
  }

  @Test
  void withLockReportsALossInsteadOfTheValue() {
    ValueWork<Integer, RuntimeException> work =
        lease -> {
          sidecar.lose("k");
          return 42;
        };

    assertThatThrownBy(() -> pawl.withLock("k", work)).isInstanceOf(LostException.class);
    assertThat(Thread.interrupted()).isFalse();
  }

  @Test
  void aThreadThatWaitsForItsOwnKeyIsWarned() throws Exception {
    var warnings = new ArrayList<String>();
    Logger log = Logger.getLogger(OwnLeases.class.getName());
    log.setFilter(entry -> !warnings.add(entry.getMessage()));
    LockOptions brief = DEFAULTS.withWait(Duration.ofMillis(10));

    pawl.lock("released").close();
    pawl.lock("released").close();
    for (LockOptions options : List.of(brief.withShared(true), brief.withPermits(2))) {
      Lease first = pawl.lock("several", options);
      pawl.lock("several", options).close();
      first.close();
    }
    Lease own = pawl.lock("own");
    assertThat(pawl.tryLock("own")).isEmpty();
    assertThat(warnings).isEmpty();

    assertThatThrownBy(() -> pawl.lock("own", brief)).isInstanceOf(HeldException.class);
    assertThat(warnings).singleElement().asString().contains("own, which it already holds");
    own.close();
    log.setFilter(null);
  }

  @Test
  void aLossStillInterruptsTheOuterWorkAfterAnInnerLeaseHasEnded() {
    ValueWork<Object, InterruptedException> work =
        outer -> {
          long token = pawl.withLock("k", DEFAULTS.withReentrant(true), Lease::token);
          assertThat(token).isEqualTo(outer.token());
          sidecar.lose("k");
          Thread.sleep(Duration.ofSeconds(30));
          return null;
        };

    assertThatThrownBy(() -> pawl.withLock("k", work))
        .isInstanceOf(LostException.class)
        .hasCauseInstanceOf(InterruptedException.class);
    assertThat(Thread.interrupted()).isFalse();
  }

  @Test
  void aRunThatWasClosedUnderAnInnerLeaseIsNotMarked() throws Exception {
    JobRun run = pawl.startOnce("k", DEFAULTS.withOccurrence("today")).orElseThrow();
    try (Lease inner = pawl.lock("k", DEFAULTS.withReentrant(true))) {
      run.close();
      assertThatThrownBy(run::markDone).hasMessageContaining("not marked");
      inner.check();
    }
  }

  @Test
  void aLoneSurrogateIsRefusedRatherThanReplaced() {
    assertThatThrownBy(() -> pawl.lock("a\uD800")).isInstanceOf(InvalidException.class);
    assertThatThrownBy(() -> DEFAULTS.withOccurrence("a\uD800"))
        .isInstanceOf(InvalidException.class);
  }

  @Test
  void theLongestDurationMeansAnUnlimitedWait() {
    LockOptions options = DEFAULTS.withWait(ChronoUnit.FOREVER.getDuration());
    var request = new AcquireRequest("-", List.of("k"), options, Kind.LOCK);

    JsonObject retry = Wire.acquireBody(request.withRestOfWait(Duration.ofDays(1)));
    assertThat(retry.get("wait").getAsString()).isEqualTo("unlimited");
  }

  @Test
  void theWallClockEndsALeaseIfTheMonotonicClockHasStopped() {
    var afterSuspend =
        new Deadline(Moment.after(Duration.ofHours(1)), Instant.now().minusSeconds(1));
    assertThat(afterSuspend.fromNow()).isNegative();
  }

  /** A virtual thread without a carrier can stall both the caller and the timer like this. */
  @Test
  void isHeldReadsTheClockAfterItHasWaitedForALock() throws Exception {
    // The loss is due after a second, and no event announces it.
    LockOptions options =
        DEFAULTS
            .withTtl(Duration.ofMinutes(1))
            .withMaxHold(Duration.ofSeconds(30))
            .withMargin(Duration.ofSeconds(29));
    var transport = new MemoryTransport();
    var request = new AcquireRequest("-", List.of("k"), options, Kind.LOCK);
    LeaseState lease =
        new Acquirer(transport, Duration.ZERO).acquire(request).orElseThrow().state();

    // The double holds its lock while it delivers an event.
    var isStalled = new CountDownLatch(1);
    Consumer<Event> stall =
        event -> {
          isStalled.countDown();
          Threads.sleepUninterruptibly(Duration.ofSeconds(2));
        };
    var other = new AcquireRequest("-", List.of("other"), DEFAULTS, Kind.LOCK);
    new Thread(() -> transport.newStream(other).open(stall, Moment.after(Durations.MAX))).start();
    isStalled.await();

    assertThat(lease.isHeld()).isFalse();
  }

  @Test
  void aMarkAfterTheCloseIsAnError() throws Exception {
    JobRun run = pawl.startOnce("k", DEFAULTS.withOccurrence("today")).orElseThrow();
    run.close();

    assertThatThrownBy(run::markDone).isInstanceOf(UnavailableException.class);
    assertThat(pawl.once("k", "today", lease -> {})).isTrue();
  }

  @Test
  void setMaxHoldMovesTheDeadline() throws Exception {
    LockOptions options = DEFAULTS.withTtl(Duration.ofHours(1)).withMaxHold(Duration.ofMinutes(1));
    try (Lease lease = pawl.lock("k", options)) {
      lease.setMaxHold(Duration.ofMinutes(10));
      assertThat(lease.remaining()).isBetween(Duration.ofMinutes(9), Duration.ofMinutes(10));
    }
  }

  @Test
  void aClosedLeaseLeavesNoTimer() throws Exception {
    int before = Threads.timerCount();
    for (int i = 0; i < 100; i++) {
      pawl.lock("k", DEFAULTS.withMaxHold(Duration.ofHours(1))).close();
    }
    assertThat(Threads.timerCount()).isLessThanOrEqualTo(before);
  }

  @Test
  void resetLosesLeasesAndForgetsHoldsMarksAndFailures() throws Exception {
    Lease lease = pawl.lock("leased", DEFAULTS.withMinHold(Duration.ofHours(1)));
    pawl.once("job", "today", run -> {});
    sidecar.hold("held");
    sidecar.fail();

    sidecar.reset();
    assertThatThrownBy(lease::close).isInstanceOf(LostException.class);
    pawl.lock(List.of("leased", "held"), DEFAULTS.withWait(Duration.ZERO)).close();
    assertThat(pawl.once("job", "today", run -> {})).isTrue();
  }
}

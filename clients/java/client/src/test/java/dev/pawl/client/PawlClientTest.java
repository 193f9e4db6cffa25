package dev.pawl.client;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import com.google.gson.JsonObject;
import java.time.Duration;
import java.time.Instant;
import java.time.temporal.ChronoUnit;
import java.util.List;
import org.junit.jupiter.api.Test;

/** What the Java client adds to the contract of all clients. */
class PawlClientTest {
  private static final LockOptions DEFAULTS = LockOptions.defaults();

  private final MemorySidecar sidecar = new MemorySidecar();
  private final PawlClient pawl = PawlClient.builder().sidecar(sidecar).build();

  @Test
  void anOptionOfAnotherOperationIsRefused() {
    assertThatThrownBy(() -> pawl.tryLock("k", DEFAULTS.withWait(Duration.ofSeconds(1))))
        .isInstanceOf(InvalidException.class)
        .hasMessageContaining("tryLock does not have the option wait");
    assertThatThrownBy(() -> pawl.lock("k", DEFAULTS.withOccurrence("today")))
        .isInstanceOf(InvalidException.class);
    assertThatThrownBy(() -> pawl.lead("k", DEFAULTS.withShared(true), lease -> {}))
        .isInstanceOf(InvalidException.class);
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
    var request = new AcquireRequest("-", List.of("k"), options, false);

    JsonObject retry = Wire.acquireBody(request.withRestOfWait(Duration.ofDays(1)));
    assertThat(retry.get("wait").getAsString()).isEqualTo("unlimited");
  }

  @Test
  void theWallClockEndsALeaseIfTheMonotonicClockHasStopped() {
    var afterSuspend =
        new Deadline(Moment.after(Duration.ofHours(1)), Instant.now().minusSeconds(1));
    assertThat(afterSuspend.fromNow()).isNegative();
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

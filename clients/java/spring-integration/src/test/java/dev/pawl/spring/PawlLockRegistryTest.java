package dev.pawl.spring;

import static dev.pawl.testsupport.Conditions.waitUntil;
import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import dev.pawl.client.HeldException;
import dev.pawl.client.MemorySidecar;
import dev.pawl.client.PawlClient;
import java.time.Duration;
import java.util.ConcurrentModificationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ForkJoinTask;
import java.util.concurrent.locks.Lock;
import org.junit.jupiter.api.Tag;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.springframework.dao.CannotAcquireLockException;
import org.springframework.integration.leader.DefaultCandidate;
import org.springframework.integration.support.leader.LockRegistryLeaderInitiator;

/** The contract of {@link Lock}, and Spring's own use of it. */
@SuppressWarnings("LockNotBeforeTry") // The unlocks are under test.
@Tag("quick")
class PawlLockRegistryTest {
  private final MemorySidecar sidecar = new MemorySidecar();
  private final PawlClient pawl = PawlClient.builder().sidecar(sidecar).build();
  private final PawlLockRegistry registry = new PawlLockRegistry(pawl, "orders");
  private final Lock lock = registry.obtain("k");

  @Test
  void aLockIsReentrantAndBelongsToItsThread() throws Exception {
    lock.lock();
    registry.obtain("k").lockInterruptibly();
    lock.unlock();

    assertThat(CompletableFuture.supplyAsync(lock::tryLock).get()).isFalse();
    assertThatThrownBy(CompletableFuture.runAsync(lock::unlock)::get)
        .hasCauseInstanceOf(IllegalMonitorStateException.class);
    assertThatThrownBy(() -> pawl.lock("orders/k", Duration.ZERO))
        .isInstanceOf(HeldException.class);
    assertThat(registry.lease("k").orElseThrow().remaining()).isGreaterThan(Duration.ofSeconds(30));

    lock.unlock();
    assertThat(registry.lease("k")).isEmpty();
    pawl.lock("orders/k", Duration.ZERO).close();
  }

  @Test
  void aTaskThatRunsOnTheHoldersThreadDoesNotHaveItsLock() {
    Runnable stranger =
        () -> {
          assertThatThrownBy(lock::lock)
              .isInstanceOf(CannotAcquireLockException.class)
              .hasMessageContaining("ForkJoinTask");
          assertThatThrownBy(lock::tryLock).isInstanceOf(CannotAcquireLockException.class);
          assertThatThrownBy(lock::unlock).isInstanceOf(IllegalMonitorStateException.class);
          assertThat(registry.lease("k")).isEmpty();
        };
    Runnable holder =
        () -> {
          lock.lock();
          ForkJoinTask.adapt(stranger).invoke();

          lock.lock();
          lock.unlock();
          registry.lease("k").orElseThrow().check();
          lock.unlock();
        };

    ForkJoinTask.adapt(holder).invoke();
    assertThat(registry.lease("k")).isEmpty();
  }

  @Test
  void twoRegistriesHoldTheSameObjectAtOnce() {
    var invoices = new PawlLockRegistry(pawl, "invoices");

    assertThat(registry.obtain(42).tryLock()).isTrue();
    assertThat(invoices.obtain(42).tryLock()).isTrue();

    assertThat(registry.lease(42).orElseThrow().tokens()).containsOnlyKeys("orders/42");
    assertThat(invoices.lease(42).orElseThrow().tokens()).containsOnlyKeys("invoices/42");
  }

  @Test
  void registriesWithTheSameKeyExcludeEachOther() {
    var replica = new PawlLockRegistry(PawlClient.builder().sidecar(sidecar).build(), "orders");

    registry.obtain(42).lock();
    assertThat(replica.obtain(42).tryLock()).isFalse();

    registry.obtain(42).unlock();
    assertThat(replica.obtain(42).tryLock()).isTrue();
  }

  @Test
  void anEmptyRegistryKeyIsRefused() {
    assertThatThrownBy(() -> new PawlLockRegistry(pawl, ""))
        .isInstanceOf(IllegalArgumentException.class)
        .hasMessageContaining("registryKey");
  }

  @Test
  void onlyTheInterruptibleMethodsEndWithAnInterrupt() {
    Thread.currentThread().interrupt();
    lock.lock();
    lock.unlock();

    assertThatThrownBy(lock::lockInterruptibly).isInstanceOf(InterruptedException.class);
  }

  @Test
  void anOutageIsNotMistakenForABusyLock() throws Exception {
    sidecar.hold("orders/k");
    assertThat(lock.tryLock(10, MILLISECONDS)).isFalse();

    sidecar.fail();
    assertThatThrownBy(lock::tryLock).isInstanceOf(CannotAcquireLockException.class);
  }

  @Test
  @Timeout(30)
  void aTryDoesNotWaitOutAnOutage() {
    var patient = PawlClient.builder().sidecar(sidecar).retryFor(Duration.ofHours(1)).build();
    sidecar.fail();

    assertThatThrownBy(new PawlLockRegistry(patient, "orders").obtain("k")::tryLock)
        .isInstanceOf(CannotAcquireLockException.class);
  }

  @Test
  void theUnlockReportsALoss() {
    assertThatThrownBy(() -> registry.executeLocked("k", () -> sidecar.lose("orders/k")))
        .isInstanceOf(ConcurrentModificationException.class);
    assertThat(registry.lease("k")).isEmpty();
  }

  @Test
  void aLeaderStepsDownAfterALossAndLeadsAgainLater() throws Exception {
    var initiator = new LockRegistryLeaderInitiator(registry, new DefaultCandidate("a", "role"));
    initiator.setHeartBeatMillis(50);
    initiator.start();

    try {
      waitUntil("it leads", initiator.getContext()::isLeader);
      sidecar.fail();
      sidecar.lose("orders/role");
      waitUntil("it steps down", () -> !initiator.getContext().isLeader());

      sidecar.recover();
      waitUntil("it leads again", initiator.getContext()::isLeader);
    } finally {
      initiator.stop();
    }
  }
}

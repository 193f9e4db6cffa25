package dev.pawl.shedlock;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import dev.pawl.client.Holder;
import dev.pawl.client.Lease;
import dev.pawl.client.LockOptions;
import dev.pawl.client.LostException;
import dev.pawl.client.MemorySidecar;
import dev.pawl.client.PawlClient;
import dev.pawl.testsupport.Server;
import dev.pawl.testsupport.Sidecar;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;
import net.javacrumbs.shedlock.core.ExtensibleLockProvider;
import net.javacrumbs.shedlock.core.SimpleLock;
import net.javacrumbs.shedlock.support.LockException;
import net.javacrumbs.shedlock.test.support.AbstractExtensibleLockProviderIntegrationTest;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

/** ShedLock's own suite, and more. Calls alternate between two sidecars with a default policy. */
class PawlLockProviderTest extends AbstractExtensibleLockProviderIntegrationTest {
  private static final List<AutoCloseable> SERVERS = new ArrayList<>();
  private static final List<PawlClient> CLIENTS = new ArrayList<>();

  private final AtomicInteger turn = new AtomicInteger();

  @BeforeAll
  static void start(@TempDir Path directory) throws Exception {
    Path socket = directory.resolve("redis.sock");
    List<String> redis =
        List.of("redis-server", "--port", "0", "--unixsocket", socket.toString(), "--save", "");
    SERVERS.add(Server.start(directory, redis, () -> Files.exists(socket)));

    for (int i = 0; i < 2; i++) {
      Sidecar sidecar =
          Sidecar.start(
              directory, "{\"backend\": {\"redis\": {\"url\": \"unix://" + socket + "\"}}}");
      SERVERS.add(0, sidecar);
      CLIENTS.add(PawlClient.builder().url(sidecar.url()).build());

      // The suite's times are too short for the first call of a JVM.
      CLIENTS.get(i).lock("warm-up").close();
    }
  }

  @AfterAll
  static void stop() throws Exception {
    for (AutoCloseable server : SERVERS) {
      server.close();
    }
  }

  @Override
  protected ExtensibleLockProvider getLockProvider() {
    return configuration ->
        new PawlLockProvider(CLIENTS.get(turn.incrementAndGet() % 2)).lock(configuration);
  }

  @Override
  protected void assertLocked(String name) {
    assertThat(getLockProvider().lock(lockConfig(name))).as("a second lock").isEmpty();
  }

  @Override
  protected void assertUnlocked(String name) {
    Optional<SimpleLock> lock = getLockProvider().lock(lockConfig(name));
    assertThat(lock).as("a new lock").isPresent();
    lock.get().unlock();
  }

  /** The example in ShedLock's README exceeds the default policy's longest {@code minHold}. */
  @Test
  void lockAtLeastForFourteenMinutesWorksWithADefaultPolicy() {
    Duration time = Duration.ofMinutes(14);
    getLockProvider().lock(lockConfig(LOCK_NAME1, time, time)).orElseThrow().unlock();

    assertLocked(LOCK_NAME1);
    assertLocked(LOCK_NAME1);
  }

  @Test
  void lockAtLeastForCountsFromTheLockAndNotFromTheUnlock() {
    var configuration = lockConfig(LOCK_NAME1, Duration.ofMinutes(1), Duration.ofSeconds(4));
    SimpleLock lock = getLockProvider().lock(configuration).orElseThrow();
    sleepFor(Duration.ofSeconds(2));
    lock.unlock();

    sleepFor(Duration.ofSeconds(3));
    assertUnlocked(LOCK_NAME1);
  }

  /** The suite's extensions end before the shortest {@code maxHold} that the provider sends. */
  @Test
  void anExtensionMovesTheLimitAtTheSidecar() {
    var configuration = lockConfig(LOCK_NAME1, Duration.ofSeconds(5), Duration.ZERO);
    SimpleLock lock = getLockProvider().lock(configuration).orElseThrow();
    SimpleLock extended = lock.extend(Duration.ofMinutes(1), Duration.ZERO).orElseThrow();

    sleepFor(Duration.ofSeconds(6));
    assertLocked(LOCK_NAME1);
    extended.unlock();
  }

  @Test
  void aTaskLearnsOfALossThroughItsLease() {
    var sidecar = new MemorySidecar();
    var provider = new PawlLockProvider(PawlClient.builder().sidecar(sidecar).build());
    SimpleLock lock = provider.lock(lockConfig("report")).orElseThrow();

    sidecar.lose("shedlock/report");
    assertThatThrownBy(provider.lease("report").orElseThrow()::check)
        .isInstanceOf(LostException.class);

    lock.unlock();
    assertThat(provider.lease("report")).isEmpty();
  }

  @Test
  void lockAtMostForSignalsTheLossBeforeItFreesTheKey() throws Exception {
    PawlClient pawl = PawlClient.builder().sidecar(new MemorySidecar()).build();
    var provider = new PawlLockProvider(pawl);
    var configuration = lockConfig("report", Duration.ofSeconds(3), Duration.ZERO);
    assertThat(provider.lock(configuration)).isPresent();

    var holderAtSignal = new CompletableFuture<Optional<Holder>>();
    Lease lease = provider.lease("report").orElseThrow();
    lease.onLost(
        lost -> holderAtSignal.complete(pawl.holder("shedlock/report", LockOptions.defaults())));
    assertThat(lease.remaining()).isLessThanOrEqualTo(Duration.ofSeconds(3));

    pawl.lock("shedlock/report").close();
    assertThat(holderAtSignal).isDone();
    assertThat(holderAtSignal.get()).isPresent();
  }

  @Test
  void anAcquireThatOutlastsLockAtMostForReturnsNoLock() throws Exception {
    var sidecar = new MemorySidecar();
    PawlClient pawl = PawlClient.builder().sidecar(sidecar).retryFor(Duration.ofMinutes(1)).build();
    var configuration = lockConfig("report", Duration.ofSeconds(1), Duration.ZERO);

    sidecar.fail();
    CompletableFuture.delayedExecutor(1500, MILLISECONDS).execute(sidecar::recover);
    assertThat(new PawlLockProvider(pawl).lock(configuration)).isEmpty();
    pawl.lock("shedlock/report", Duration.ZERO).close();
  }

  @Test
  void anOutageIsNotMistakenForABusyLock() {
    var sidecar = new MemorySidecar();
    var provider = new PawlLockProvider(PawlClient.builder().sidecar(sidecar).build());

    sidecar.fail();
    assertThatThrownBy(() -> provider.lock(lockConfig("report"))).isInstanceOf(LockException.class);
  }
}

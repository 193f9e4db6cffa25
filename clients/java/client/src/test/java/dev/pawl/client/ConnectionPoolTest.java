package dev.pawl.client;

import static org.assertj.core.api.Assertions.assertThat;

import dev.pawl.testsupport.Conditions;
import dev.pawl.testsupport.Server;
import dev.pawl.testsupport.Sidecar;
import java.nio.file.Path;
import java.time.Duration;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

/** The expiry of idle connections. Each test has a sidecar of its own, to count its descriptors. */
class ConnectionPoolTest {
  private Sidecar sidecar;

  @BeforeEach
  void start(@TempDir Path directory) throws Exception {
    sidecar = Sidecar.start(directory, "{\"backend\": {\"memory\": {}}}");
  }

  @AfterEach
  void stop() {
    sidecar.close();
  }

  @Test
  void aDroppedClientClosesItsIdleConnectionsAndKeepsItsLeases() throws Exception {
    Server server = sidecar.server();
    PawlClient holder = newClient();
    Lease lease = holder.lock("held");
    long before = server.countDescriptors();

    holder.lock("k").close();
    for (int i = 0; i < 500; i++) {
      newClient().lock("k").close();
    }
    assertThat(server.countDescriptors()).isGreaterThan(before + 500);

    // These connections have not expired yet when the timer of their pool is first due.
    Thread.sleep(2000);
    holder.lock("k").close();

    Moment lastUsedAt = Moment.now();
    Conditions.waitUntil("the connections are closed", () -> server.countDescriptors() <= before);
    assertThat(Moment.now().since(lastUsedAt))
        .isBetween(Duration.ofSeconds(55), Duration.ofSeconds(75));

    lease.check();
    assertThat(holder.tryLock("held")).isEmpty();
    lease.close();
  }

  @Test
  void aClientHasOneTimerUntilItIsClosed() throws Exception {
    int before = Threads.timerCount();
    try (PawlClient pawl = newClient()) {
      for (int i = 0; i < 100; i++) {
        pawl.lock("k").close();
      }
      assertThat(Threads.timerCount()).isLessThanOrEqualTo(before + 1);
    }
    assertThat(Threads.timerCount()).isLessThanOrEqualTo(before);
  }

  /** The close races with the poller's selection, so this takes many attempts. */
  @Test
  void thePollerEndsWithTheLastConnection() throws Exception {
    for (int i = 0; i < 1000; i++) {
      try (PawlClient pawl = newClient()) {
        pawl.lock("k").close();
      }

      for (Thread thread : Thread.getAllStackTraces().keySet()) {
        if (thread.getName().equals("pawl-poller")) {
          thread.join(10_000);
          assertThat(thread.isAlive()).as("the poller runs after close %d", i).isFalse();
        }
      }
    }
  }

  private PawlClient newClient() {
    return PawlClient.builder().url(sidecar.url()).build();
  }
}

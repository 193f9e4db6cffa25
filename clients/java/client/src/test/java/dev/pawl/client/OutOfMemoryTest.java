package dev.pawl.client;

import static java.util.concurrent.TimeUnit.SECONDS;
import static org.assertj.core.api.Assertions.assertThat;

import dev.pawl.testsupport.Sidecar;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.concurrent.CountDownLatch;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/** Fills the heap of another JVM for a while, during which its timers and events are due. */
class OutOfMemoryTest {
  @ParameterizedTest
  @ValueSource(strings = {"-XX:+UseSerialGC", "-XX:+UseG1GC"})
  void lossesAreStillSignalled(String collector, @TempDir Path directory) throws Exception {
    try (Sidecar sidecar = Sidecar.start(directory, "{\"backend\": {\"memory\": {}}}")) {
      String java = Path.of(System.getProperty("java.home"), "bin", "java").toString();
      // With its overhead limit, G1 can throw another error after the heap has been freed.
      var builder =
          new ProcessBuilder(
              java, "-Xmx16m", collector, "-XX:-UseGCOverheadLimit", Application.class.getName());
      builder.environment().put("CLASSPATH", System.getProperty("java.class.path"));
      builder.environment().put("PAWL_URL", sidecar.url());

      Path log = directory.resolve("application.log");
      Process process = builder.redirectErrorStream(true).redirectOutput(log.toFile()).start();
      try {
        assertThat(process.waitFor(120, SECONDS)).isTrue();
        assertThat(process.exitValue()).as(Files.readString(log)).isZero();
      } finally {
        process.destroyForcibly();
      }
    }
  }

  static final class Application {
    private static Object[] ballast;

    private Application() {}

    public static void main(String[] arguments) throws Exception {
      PawlClient pawl = PawlClient.create();
      LockOptions options = LockOptions.defaults();

      // Only the timer can signal this loss, which is due after 5 s. No event comes for 20 s.
      LockOptions quiet =
          options
              .withTtl(Duration.ofMinutes(1))
              .withMaxHold(Duration.ofSeconds(30))
              .withMargin(Duration.ofSeconds(25));
      CountDownLatch due = signalOf(pawl.lock("due", quiet));
      exhaustMemory();
      require(due.await(10, SECONDS), "a signal that was due is delivered");

      Lease renewed = pawl.lock("renewed", options.withTtl(Duration.ofSeconds(2)));
      CountDownLatch dropped = signalOf(renewed);
      exhaustMemory();
      require(renewed.isHeld() || dropped.await(10, SECONDS), "a lease recovers or is lost");
      require(pawl.tryLock("renewed").isEmpty(), "its key stays locked");

      pawl.lock("later", quiet).interruptOnLoss();
      try {
        Thread.sleep(10_000);
        require(false, "the work of a later lease is interrupted");
      } catch (InterruptedException expected) {
        // This is the loss signal.
      }
    }

    private static CountDownLatch signalOf(Lease lease) {
      var signal = new CountDownLatch(1);
      lease.onLost(lost -> signal.countDown());
      return signal;
    }

    /** Fills the heap, and keeps it full for 6 s. */
    private static void exhaustMemory() throws InterruptedException {
      // The first call of a method needs memory.
      Thread.sleep(1);

      for (int size = 1 << 16; size > 0; size /= 16) {
        fill(size);
      }
      for (int round = 0; round < 12; round++) {
        fill(1);
        Thread.sleep(500);
      }
      ballast = null;
    }

    private static void fill(int size) {
      try {
        while (true) {
          var next = new Object[size];
          next[0] = ballast;
          ballast = next;
        }
      } catch (OutOfMemoryError expected) {
        // Only smaller arrays may still fit.
      }
    }

    private static void require(boolean condition, String expectation) {
      if (!condition) {
        throw new AssertionError("expected that " + expectation);
      }
    }
  }
}

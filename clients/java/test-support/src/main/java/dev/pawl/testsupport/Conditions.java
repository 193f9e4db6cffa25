package dev.pawl.testsupport;

import java.time.Duration;
import java.util.concurrent.Callable;

/** Waits for conditions in tests. */
public final class Conditions {
  /** This only ends a test that has failed, so it allows for a very busy machine. */
  private static final Duration TIMEOUT = Duration.ofMinutes(3);

  private Conditions() {}

  /** Waits until a condition is true, or fails with its description. */
  public static void waitUntil(String description, Callable<Boolean> condition) throws Exception {
    long giveUpAt = System.nanoTime() + TIMEOUT.toNanos();
    while (!condition.call()) {
      if (System.nanoTime() - giveUpAt > 0) {
        throw new AssertionError("expected within " + TIMEOUT + ": " + description);
      }
      Thread.sleep(20);
    }
  }
}

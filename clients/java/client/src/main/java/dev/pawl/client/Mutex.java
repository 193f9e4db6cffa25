package dev.pawl.client;

import java.time.Duration;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.Supplier;

/**
 * A lock for short sections that never wait, except for another mutex.
 *
 * <p>A virtual thread that parks may not get a carrier again for as long as others compute. In the
 * queue of a lock, it would then stall all threads behind it, and so it would with an outer mutex
 * that it holds. That would delay the poller and the timer, and with them the signals of all
 * leases. Virtual threads therefore spin, and only platform threads queue.
 */
final class Mutex {
  /** After this time, the owner may itself be a virtual thread that needs the carrier. */
  private static final Duration MAX_SPIN = Duration.ofMillis(250);

  private final ReentrantLock lock = new ReentrantLock();

  /** Begins a section that throws a checked exception. It must end with {@link #unlock}. */
  void lock() {
    if (!isVirtual(Thread.currentThread())) {
      lock.lock();
    } else if (!lock.tryLock()) {
      spin();
    }
  }

  void unlock() {
    lock.unlock();
  }

  <T> T get(Supplier<T> section) {
    lock();
    try {
      return section.get();
    } finally {
      lock.unlock();
    }
  }

  void run(Runnable section) {
    lock();
    try {
      section.run();
    } finally {
      lock.unlock();
    }
  }

  @SuppressWarnings("ThreadPriorityCheck") // For a virtual thread, a yield frees the carrier.
  private void spin() {
    Moment yieldAt = Moment.after(MAX_SPIN);
    while (!lock.tryLock()) {
      if (yieldAt.hasPassed()) {
        Thread.yield();
      } else {
        Thread.onSpinWait();
      }
    }
  }

  /** Java 17 has no {@code Thread.isVirtual}. */
  private static boolean isVirtual(Thread thread) {
    return thread.getClass().getName().equals("java.lang.VirtualThread");
  }
}

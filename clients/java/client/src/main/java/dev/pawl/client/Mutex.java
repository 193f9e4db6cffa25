package dev.pawl.client;

import java.util.concurrent.locks.ReentrantLock;
import java.util.function.Supplier;

/** A lock for short sections. Unlike a monitor, it does not pin a virtual thread that waits. */
final class Mutex {
  private final ReentrantLock lock = new ReentrantLock();

  /** Begins a section that throws a checked exception. It must end with {@link #unlock}. */
  void lock() {
    lock.lock();
  }

  void unlock() {
    lock.unlock();
  }

  <T> T get(Supplier<T> section) {
    lock.lock();
    try {
      return section.get();
    } finally {
      lock.unlock();
    }
  }

  void run(Runnable section) {
    lock.lock();
    try {
      section.run();
    } finally {
      lock.unlock();
    }
  }
}

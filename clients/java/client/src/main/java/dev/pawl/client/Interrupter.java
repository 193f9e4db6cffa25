package dev.pawl.client;

/** Interrupts a thread when a lease is lost, but never after the lease has been closed. */
final class Interrupter {
  private final Thread thread = Thread.currentThread();
  private final Mutex mutex = new Mutex();
  private boolean isStopped;
  private boolean hasInterrupted;

  void interrupt() {
    mutex.run(
        () -> {
          // An interrupt that is already pending belongs to somebody else, and must not be cleared.
          if (!isStopped && !thread.isInterrupted()) {
            hasInterrupted = true;
            thread.interrupt();
          }
        });
  }

  /** Prevents later interrupts. On the thread itself, it also clears the one that it has caused. */
  void stop() {
    mutex.run(
        () -> {
          if (!isStopped && hasInterrupted && thread.equals(Thread.currentThread())) {
            Thread.interrupted();
          }
          isStopped = true;
        });
  }
}

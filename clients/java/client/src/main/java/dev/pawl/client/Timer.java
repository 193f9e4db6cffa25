package dev.pawl.client;

import java.time.Duration;
import java.util.Comparator;
import java.util.NavigableSet;
import java.util.TreeSet;
import java.util.concurrent.FutureTask;
import java.util.concurrent.locks.LockSupport;

/**
 * A task that is due at some time. All timers share one thread, which ends when it is idle.
 *
 * <p>The JDK's schedulers do not serve, because their thread queues for a lock together with the
 * virtual threads that use them (see {@link Mutex}).
 */
final class Timer {
  /** Every lease needs the thread, so it outlasts the pauses between them. */
  private static final Duration IDLE_TIME = Duration.ofSeconds(60);

  /** The times of this class are measured from here. */
  private static final Moment ORIGIN = Moment.now();

  /** Guards the static fields below. */
  private static final Mutex MUTEX = new Mutex();

  private static final NavigableSet<Timer> PENDING =
      new TreeSet<>(
          Comparator.<Timer, Duration>comparing(timer -> timer.dueAt)
              .thenComparingLong(timer -> timer.number));

  /** Null while there is no thread. */
  private static Thread thread;

  /** The latest time at which the thread looks at the pending timers again. */
  private static Duration wakeAt = Duration.ZERO;

  private static Duration lastUsedAt = Duration.ZERO;
  private static long nextNumber;

  private final Duration dueAt;
  private final long number;
  private final Runnable task;

  private Timer(Duration dueAt, long number, Runnable task) {
    this.dueAt = dueAt;
    this.number = number;
    this.task = task;
  }

  /** Runs a task after a delay. The task must not block. */
  static Timer schedule(Duration delay, Runnable task) {
    return MUTEX.get(
        () -> {
          if (thread == null) {
            Thread started = Threads.daemons("pawl-timer").newThread(Timer::runAll);
            started.start();
            thread = started;
          }

          // A FutureTask keeps the failure of one task from ending the thread.
          lastUsedAt = now();
          var timer = new Timer(lastUsedAt.plus(delay), nextNumber++, new FutureTask<>(task, null));
          PENDING.add(timer);
          if (timer.dueAt.compareTo(wakeAt) < 0) {
            LockSupport.unpark(thread);
          }
          return timer;
        });
  }

  /** Returns the number of pending timers. */
  static int count() {
    return MUTEX.get(PENDING::size);
  }

  /** Drops the task, unless it is already about to run. */
  void cancel() {
    MUTEX.run(() -> PENDING.remove(this));
  }

  private static void runAll() {
    for (Runnable step = MUTEX.get(Timer::nextStep); step != null; ) {
      step.run();
      step = MUTEX.get(Timer::nextStep);
    }
  }

  /** Returns a task that is due, or a sleep, or null if the thread has to end. Needs the mutex. */
  private static Runnable nextStep() {
    Duration next = PENDING.isEmpty() ? lastUsedAt.plus(IDLE_TIME) : PENDING.first().dueAt;
    wakeAt = Durations.min(next, now().plus(IDLE_TIME));

    if (next.compareTo(now()) > 0) {
      Duration until = wakeAt;
      return () -> sleepUntil(until);
    }
    if (!PENDING.isEmpty()) {
      return PENDING.pollFirst().task;
    }

    thread = null;
    return null;
  }

  private static void sleepUntil(Duration time) {
    // An interrupt that stayed pending would end every sleep at once.
    Thread.interrupted();
    LockSupport.parkNanos(time.minus(now()).toNanos());
  }

  private static Duration now() {
    return Moment.now().since(ORIGIN);
  }
}

package dev.pawl.client;

import static java.util.concurrent.TimeUnit.NANOSECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executor;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.SynchronousQueue;
import java.util.concurrent.ThreadFactory;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeoutException;

/** The threads that all clients share. They are daemons, start on demand, and end when idle. */
final class Threads {
  private static final long IDLE_SECONDS = 1;

  /** Runs the HTTP client's tasks and the application's callbacks. No task waits for another. */
  static final Executor WORKERS =
      new ThreadPoolExecutor(
          0,
          Integer.MAX_VALUE,
          IDLE_SECONDS,
          SECONDS,
          new SynchronousQueue<>(),
          daemons("pawl-worker"));

  private static final ScheduledThreadPoolExecutor TIMER = newTimer();

  private Threads() {}

  /** Runs a task after a delay. The task must not block, because all timers share one thread. */
  static Future<?> schedule(Duration delay, Runnable task) {
    return TIMER.schedule(task, delay.toNanos(), NANOSECONDS);
  }

  /** Returns the number of pending timers. */
  static int timerCount() {
    return TIMER.getQueue().size();
  }

  /** Returns whether a future completes in time. An interrupt is kept for the caller. */
  static boolean awaitUninterruptibly(Future<?> future, Duration timeout) {
    Moment giveUpAt = Moment.after(timeout);
    boolean wasInterrupted = false;

    while (!future.isDone() && !giveUpAt.hasPassed()) {
      try {
        await(future, giveUpAt.remaining());
      } catch (InterruptedException e) {
        wasInterrupted = true;
      }
    }

    if (wasInterrupted) {
      Thread.currentThread().interrupt();
    }
    return future.isDone();
  }

  /** Returns whether a future completes in time, with a result or an error. */
  static boolean await(Future<?> future, Duration timeout) throws InterruptedException {
    try {
      future.get(timeout.toNanos(), NANOSECONDS);
      return true;
    } catch (ExecutionException | TimeoutException e) {
      return future.isDone();
    }
  }

  static void sleep(Duration time) throws InterruptedException {
    NANOSECONDS.sleep(time.toNanos());
  }

  static void sleepUninterruptibly(Duration time) {
    awaitUninterruptibly(new CompletableFuture<>(), time);
  }

  private static ScheduledThreadPoolExecutor newTimer() {
    var timer = new ScheduledThreadPoolExecutor(1, daemons("pawl-timer"));
    timer.setRemoveOnCancelPolicy(true);
    timer.setKeepAliveTime(IDLE_SECONDS, SECONDS);
    timer.allowCoreThreadTimeOut(true);
    return timer;
  }

  private static ThreadFactory daemons(String name) {
    return task -> {
      // A shared thread must not keep the context of the caller that happened to start it.
      var thread = new Thread(null, task, name, 0, false);
      thread.setContextClassLoader(Threads.class.getClassLoader());
      thread.setDaemon(true);
      return thread;
    };
  }
}

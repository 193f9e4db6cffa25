package dev.pawl.client;

import static java.lang.StackWalker.Option.DROP_METHOD_INFO;
import static java.lang.StackWalker.Option.RETAIN_CLASS_REFERENCE;

import java.lang.StackWalker.StackFrame;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ForkJoinTask;

/**
 * One of the tasks on the stack of a thread.
 *
 * <p>A thread that joins a {@link ForkJoinTask} or a {@link CompletableFuture} may run unrelated
 * tasks meanwhile, even if it belongs to no pool. One that completes a future runs its callbacks.
 * The JDK has no name for the current task, but each of these adds frames to the stack.
 *
 * @param thread the thread
 * @param depth a number that is constant within a task, and larger in a task that runs on top of it
 */
record Task(Thread thread, long depth) {
  private static final StackWalker WALKER =
      StackWalker.getInstance(Set.of(RETAIN_CLASS_REFERENCE, DROP_METHOD_INFO));

  static Task current() {
    long depth = WALKER.walk(frames -> frames.filter(Task::startsTask).count());
    return new Task(Thread.currentThread(), depth);
  }

  /** The application's own subclasses do not count, because one task may have many such frames. */
  private static boolean startsTask(StackFrame frame) {
    Class<?> type = frame.getDeclaringClass();
    return type == ForkJoinTask.class
        || (ForkJoinTask.class.isAssignableFrom(type)
            && type.getNestHost().equals(CompletableFuture.class));
  }
}

package dev.pawl.client;

import java.io.IOException;
import java.nio.channels.SelectionKey;
import java.nio.channels.Selector;
import java.nio.channels.SocketChannel;

/** The one thread that waits for the connections of all clients. It ends with the last of them. */
final class Poller {
  private static final Mutex MUTEX = new Mutex();

  /** Null while there is no thread. */
  private static Selector current;

  private Poller() {}

  /** Runs {@code onReadable} whenever the channel is readable, until it is closed. */
  static SelectionKey register(SocketChannel channel, Runnable onReadable) throws IOException {
    MUTEX.lock();
    try {
      if (current == null) {
        Selector selector = Selector.open();
        Threads.daemons("pawl-poller").newThread(() -> run(selector)).start();
        current = selector;
      }

      SelectionKey key = channel.register(current, SelectionKey.OP_READ, onReadable);
      current.wakeup();
      return key;
    } finally {
      MUTEX.unlock();
    }
  }

  private static void run(Selector selector) {
    try (selector) {
      while (!retireIfUnused(selector)) {
        selector.select(key -> ((Runnable) key.attachment()).run());
      }
    } catch (IOException error) {
      throw new IllegalStateException("a selector that is open can select", error);
    } finally {
      // Without this thread, leases still end at their deadlines, and new ones get a new thread.
      MUTEX.run(() -> current = selector.equals(current) ? null : current);
    }
  }

  private static boolean retireIfUnused(Selector selector) {
    return MUTEX.get(
        () -> {
          boolean isUnused = selector.keys().isEmpty();
          if (isUnused) {
            current = null;
          }
          return isUnused;
        });
  }
}

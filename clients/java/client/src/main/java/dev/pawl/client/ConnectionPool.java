package dev.pawl.client;

import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.SocketAddress;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.concurrent.locks.Lock;
import java.util.concurrent.locks.ReentrantLock;

/** Opens connections, and keeps idle ones for reuse. */
final class ConnectionPool {
  private static final int MAX_IDLE_CONNECTIONS = 256;

  private final SocketAddress address;
  private final Lock lock = new ReentrantLock();
  private final Deque<Connection> idle = new ArrayDeque<>();

  /** Takes the path of a Unix socket, or a host that is resolved for each connection. */
  ConnectionPool(SocketAddress address) {
    this.address = address;
  }

  /** Returns an idle connection, or else a new one. */
  Connection take(Moment giveUpAt) throws IOException {
    for (Connection found = takeIdle(); found != null; found = takeIdle()) {
      if (found.isUsable()) {
        return found;
      }
    }

    if (!(address instanceof InetSocketAddress named)) {
      return Connection.open(address, giveUpAt, this::keep);
    }

    IOException failure = null;
    for (InetAddress host : InetAddress.getAllByName(named.getHostString())) {
      try {
        return Connection.open(new InetSocketAddress(host, named.getPort()), giveUpAt, this::keep);
      } catch (IOException error) {
        failure = error;
      }
    }
    throw failure;
  }

  void closeIdle() {
    for (Connection found = takeIdle(); found != null; found = takeIdle()) {
      found.close();
    }
  }

  private Connection takeIdle() {
    lock.lock();
    try {
      return idle.pollLast();
    } finally {
      lock.unlock();
    }
  }

  private void keep(Connection connection) {
    lock.lock();
    try {
      if (idle.size() < MAX_IDLE_CONNECTIONS) {
        idle.add(connection);
        return;
      }
    } finally {
      lock.unlock();
    }
    connection.close();
  }
}

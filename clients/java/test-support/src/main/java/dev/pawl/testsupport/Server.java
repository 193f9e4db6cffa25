package dev.pawl.testsupport;

import static java.util.concurrent.TimeUnit.SECONDS;

import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.Socket;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.stream.Stream;

/** A process that a test has started, with its log. Closing it ends the process. */
public final class Server implements AutoCloseable {
  private final Process process;
  private final Path log;

  private Server(Process process, Path log) {
    this.process = process;
    this.log = log;
  }

  /** Starts a server in a directory, and waits until it is ready. */
  public static Server start(Path directory, List<String> command, Callable<Boolean> isReady)
      throws Exception {
    Path log = Files.createTempFile(directory, "server", ".log");
    var builder = new ProcessBuilder(command).directory(directory.toFile());
    builder.environment().keySet().removeIf(name -> name.startsWith("PAWL_"));
    var server =
        new Server(builder.redirectErrorStream(true).redirectOutput(log.toFile()).start(), log);

    try {
      Conditions.waitUntil(command + " is ready", () -> server.requireAlive() && isReady.call());
      return server;
    } catch (Exception | AssertionError error) {
      server.close();
      throw error;
    }
  }

  /**
   * Returns a bound socket that keeps other tests from getting its port. A server that sets {@code
   * SO_REUSEADDR} can still listen on that port.
   */
  public static Socket reservePort() throws IOException {
    var reservation = new Socket();
    reservation.setReuseAddress(true);
    reservation.bind(new InetSocketAddress(InetAddress.getLoopbackAddress(), 0));
    return reservation;
  }

  /** Sends a signal, such as {@code STOP}. */
  public void signal(String name) throws Exception {
    var kill = new ProcessBuilder("sh", "-c", "kill -s " + name + " " + process.pid());
    if (kill.start().waitFor() != 0) {
      throw new AssertionError("cannot send the signal " + name);
    }
  }

  /** Returns the number of the server's open files and sockets. */
  public long countDescriptors() throws IOException {
    try (Stream<Path> files = Files.list(Path.of("/proc/" + process.pid() + "/fd"))) {
      return files.count();
    }
  }

  /** Asks the server to shut down, and kills it if it has not done so after ten seconds. */
  @Override
  public void close() {
    process.destroy();
    process
        .onExit()
        .completeOnTimeout(process, 10, SECONDS)
        .join()
        .destroyForcibly()
        .onExit()
        .join();
  }

  private boolean requireAlive() throws IOException {
    if (!process.isAlive()) {
      throw new AssertionError("the server has exited:\n" + Files.readString(log));
    }
    return true;
  }
}

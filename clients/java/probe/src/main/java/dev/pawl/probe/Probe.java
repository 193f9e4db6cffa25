package dev.pawl.probe;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import dev.pawl.client.Lease;
import dev.pawl.client.LockOptions;
import dev.pawl.client.MemorySidecar;
import dev.pawl.client.PawlClient;
import dev.pawl.client.Work;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.nio.channels.SocketChannel;
import java.util.List;
import java.util.Map;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.function.BooleanSupplier;
import java.util.logging.ConsoleHandler;
import java.util.logging.Formatter;
import java.util.logging.Level;
import java.util.logging.LogRecord;
import java.util.logging.Logger;

/** Turns the commands of the conformance driver into calls of the client. It judges nothing. */
public final class Probe {
  private static final String THREAD_NAME = "probe-command";
  private static final Logger CLIENT_LOG = Logger.getLogger("dev.pawl");

  /** A command, and what later commands need of it. */
  private static final class Call {
    final JsonObject command;
    volatile Thread thread;
    volatile Lease lease;

    /** The commands that wait for the call's thread, because they run inside its lease. */
    final BlockingQueue<Runnable> inner;

    /** Completes with the text of the work's error, or with null. */
    volatile CompletableFuture<String> finish;

    Call(JsonObject command, BlockingQueue<Runnable> inner) {
      this.command = command;
      this.inner = inner;
    }

    String key() {
      return command.get("key").getAsString();
    }
  }

  private final Map<Long, Call> calls = new ConcurrentHashMap<>();
  private final PrintStream output = new PrintStream(System.out, true, UTF_8);
  private final boolean passesLeases;
  private volatile PawlClient client;

  private Probe(boolean passesLeases) {
    this.passesLeases = passesLeases;
  }

  /**
   * Serves commands until the end of the input.
   *
   * @param arguments {@code --pass-leases} to pass the outer lease, and nest on other threads
   * @throws IOException if the input cannot be read
   */
  public static void main(String[] arguments) throws IOException {
    logEverything();
    // The JDK keeps a socket of its own after its first channel, which is not the client's.
    SocketChannel.open().close();

    var probe = new Probe(List.of(arguments).contains("--pass-leases"));
    var input = new BufferedReader(new InputStreamReader(System.in, UTF_8));

    for (String line = input.readLine(); line != null; line = input.readLine()) {
      probe.start(JsonParser.parseString(line).getAsJsonObject());
    }
  }

  private void start(JsonObject command) {
    Call outer = passesLeases ? null : outerOf(command);
    var call = new Call(command, outer == null ? new LinkedBlockingQueue<>() : outer.inner);
    calls.put(command.get("id").getAsLong(), call);

    if (outer != null) {
      call.thread = outer.thread;
      outer.inner.add(() -> reply(call));
      return;
    }

    Runnable task =
        () -> {
          reply(call);
          serveInner(call, () -> !command.has("encloses"));
        };
    call.thread = new Thread(task, THREAD_NAME);
    call.thread.setDaemon(true);
    call.thread.start();
  }

  private Call outerOf(JsonObject command) {
    return command.has("inside") ? calls.get(command.get("inside").getAsLong()) : null;
  }

  /** Returns the options of {@code lock} and {@code tryLock}. */
  private LockOptions lockOptions(JsonObject command) {
    LockOptions options = Protocol.options(command);
    if (!passesLeases || !Protocol.isReentrant(command) || !command.has("inside")) {
      return options;
    }
    return options.withReentrant(outerOf(command).lease);
  }

  /** Runs the commands inside a call. It keeps an interrupt, but does not end for it. */
  private static void serveInner(Call call, BooleanSupplier isDone) {
    boolean isInterrupted = false;
    while (!isDone.getAsBoolean()) {
      try {
        call.inner.take().run();
      } catch (InterruptedException e) {
        isInterrupted = true;
      }
    }

    if (isInterrupted) {
      Thread.currentThread().interrupt();
    }
  }

  private void reply(Call call) {
    var reply = new JsonObject();
    try {
      reply.add("ok", execute(call));
    } catch (Exception error) {
      reply.add("error", Protocol.error(error));
    }
    send(call, reply);
  }

  private JsonObject execute(Call call) throws Exception {
    JsonObject command = call.command;
    Call target = command.has("call") ? calls.get(command.get("call").getAsLong()) : null;
    var result = new JsonObject();

    switch (command.get("op").getAsString()) {
      case "client" -> client = Protocol.client(command);
      case "close" -> client.close();
      case "lock" ->
          result = watch(call, client.lock(Protocol.keys(command), lockOptions(command)));
      case "tryLock" ->
          result =
              client
                  .tryLock(Protocol.keys(command), lockOptions(command))
                  .map(lease -> watch(call, lease))
                  .orElse(result);
      case "once" ->
          result.addProperty("ran", client.once(call.key(), Protocol.options(command), work(call)));
      case "lead" -> client.lead(call.key(), Protocol.options(command), work(call));
      case "holder" ->
          result =
              client
                  .holder(call.key(), Protocol.options(command))
                  .map(Protocol::holder)
                  .orElse(result);
      case "finish" -> {
        target.finish.complete(
            Protocol.field(command, "error").map(JsonElement::getAsString).orElse(null));
        // This wakes the work.
        target.inner.add(() -> {});
      }
      case "cancel" -> target.thread.interrupt();
      case "release" -> target.lease.close();
      case "check" -> {
        sleep(command, "busyMs");
        target.lease.check();
      }
      case "remaining" -> result.addProperty("ms", target.lease.remaining().toNanos() / 1e6);
      case "resources" -> result.addProperty("count", countThreads());
      case "hold" -> MemorySidecar.shared().hold(call.key());
      case "free" -> MemorySidecar.shared().free(call.key());
      case "lose" -> MemorySidecar.shared().lose(call.key());
      case "fail" -> MemorySidecar.shared().fail();
      case "recover" -> MemorySidecar.shared().recover();
      default -> throw new UnsupportedOperationException(command.toString());
    }
    return result;
  }

  private Work<Protocol.WorkException> work(Call call) {
    return lease -> work(call, lease);
  }

  private void work(Call call, Lease lease) throws Protocol.WorkException {
    call.finish = new CompletableFuture<>();
    JsonObject started = watch(call, lease);
    started.addProperty("event", "started");
    send(call, started);

    // This ignores the interrupt of a loss, like work that is slow to stop.
    serveInner(call, call.finish::isDone);
    String error = call.finish.join();
    if (error != null) {
      throw new Protocol.WorkException(error);
    }
  }

  /** Records a lease, reports its loss, and returns the fields of its grant. */
  private JsonObject watch(Call call, Lease lease) {
    call.lease = lease;
    lease.onLost(
        lost -> {
          var event = new JsonObject();
          event.addProperty("event", "lost");
          event.addProperty("reason", lost.reason());
          event.addProperty("atMs", System.currentTimeMillis());
          send(call, event);
          sleep(call.command, "callbackMs");
        });
    return Protocol.grant(lease);
  }

  private void send(Call call, JsonObject message) {
    message.add("id", call.command.get("id"));
    output.println(message);
  }

  private static void sleep(JsonObject command, String field) {
    try {
      Thread.sleep(Protocol.field(command, field).map(JsonElement::getAsLong).orElse(0L));
    } catch (InterruptedException e) {
      Thread.currentThread().interrupt();
    }
  }

  private static long countThreads() {
    return Thread.getAllStackTraces().keySet().stream()
        .filter(thread -> !thread.getName().equals(THREAD_NAME))
        .count();
  }

  private static void logEverything() {
    var handler = new ConsoleHandler();
    handler.setLevel(Level.ALL);
    handler.setFormatter(
        new Formatter() {
          @Override
          public String format(LogRecord entry) {
            return entry.getLevel()
                + " "
                + entry.getMessage()
                + (entry.getThrown() == null ? "" : ": " + entry.getThrown())
                + "\n";
          }
        });

    CLIENT_LOG.setLevel(Level.ALL);
    CLIENT_LOG.setUseParentHandlers(false);
    CLIENT_LOG.addHandler(handler);
  }
}

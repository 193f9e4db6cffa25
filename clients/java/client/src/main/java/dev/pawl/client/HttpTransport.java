package dev.pawl.client;

import static java.nio.charset.StandardCharsets.ISO_8859_1;
import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.JsonObject;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.net.SocketAddress;
import java.net.SocketTimeoutException;
import java.net.URI;
import java.net.URISyntaxException;
import java.net.UnixDomainSocketAddress;
import java.nio.file.Files;
import java.nio.file.InvalidPathException;
import java.nio.file.NoSuchFileException;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;

/** The transport to a real sidecar. */
final class HttpTransport implements Transport {
  private static final Duration INSPECT_TIMEOUT = Duration.ofSeconds(10);

  /** How long connecting and sending an acquire may take. */
  private static final Duration SEND_TIMEOUT = Duration.ofSeconds(5);

  /** A way to wait for a response. */
  private interface Wait {
    boolean completes(CompletableFuture<?> response, Duration timeout);
  }

  private final String url;
  private final String host;
  private final Optional<Path> tokenFile;
  private final ConnectionPool pool;
  private final EnclosingRuns runs;

  HttpTransport(String url, Optional<Path> tokenFile) {
    SocketAddress address = parseUrl(url);
    this.url = url;
    this.host = address instanceof InetSocketAddress ? URI.create(url).getAuthority() : "localhost";
    this.tokenFile = tokenFile;
    this.pool = new ConnectionPool(address);
    this.runs = new EnclosingRuns(System.getenv().getOrDefault("PAWL_HELD", ""));
  }

  @Override
  public LeaseStream newStream(AcquireRequest request) {
    return new HttpStream(this, request);
  }

  @Override
  public Optional<Holder> holder(String policy, String key) {
    return Wire.findHolder(inspect(policy, key, INSPECT_TIMEOUT, Threads::awaitUninterruptibly));
  }

  @Override
  public Object identity() {
    return url;
  }

  @Override
  public void checkEnclosingRuns(AcquireRequest request, Moment giveUpAt)
      throws InterruptedException {
    Wait wait = Threads::awaitUntilInterrupted;
    try {
      runs.check(
          request, key -> inspect(request.policy(), key, giveUpAt.limit(INSPECT_TIMEOUT), wait));
    } catch (UnavailableException error) {
      if (Thread.interrupted()) {
        throw new InterruptedException();
      }
      throw error;
    }
  }

  @Override
  public void closeIdleConnections() {
    pool.closeIdle();
  }

  @Override
  public String toString() {
    return url;
  }

  /** Sends a request for an event stream. */
  void openStream(Exchange exchange, String path, String body, Moment giveUpAt) {
    byte[] request = format("POST " + path, "Accept: text/event-stream\r\n", body);
    exchange.send(pool, request, Moment.after(giveUpAt.limit(SEND_TIMEOUT)));
  }

  /** Sends a request, and returns the body of its response. An interrupt does not end the call. */
  JsonObject call(String methodAndPath, String body, int expectedStatus, Duration timeout) {
    return call(methodAndPath, body, expectedStatus, timeout, Threads::awaitUninterruptibly);
  }

  private JsonObject call(
      String methodAndPath, String body, int expectedStatus, Duration timeout, Wait wait) {
    if (timeout.isZero()) {
      throw UnavailableException.noSidecar("the lease's deadline left no time for the request");
    }

    Moment giveUpAt = Moment.after(timeout);
    var exchange = new Exchange(Optional.empty());
    exchange.send(pool, format(methodAndPath, "", body), giveUpAt);
    if (!wait.completes(exchange.response(), giveUpAt.remaining())) {
      exchange.poll();
      exchange.abort();
      exchange.onError(new SocketTimeoutException("timed out"));
    }

    Exchange.Response response;
    try {
      response = exchange.response().join();
    } catch (CompletionException error) {
      throw UnavailableException.noSidecar(describeFailure(error.getCause()));
    }
    if (response.status() != expectedStatus) {
      throw Wire.decodeError(response.status(), response.body());
    }
    return response.body();
  }

  String describeFailure(Throwable error) {
    if (isOutOfDescriptors(error)) {
      return describeOutOfDescriptors(error);
    }
    return ("the sidecar at %s is not responding (%s); "
            + "check that it is running and that PAWL_URL is its address")
        .formatted(url, error);
  }

  /** The JDK reports only the C library's text of EMFILE and ENFILE. The second one is musl's. */
  private static boolean isOutOfDescriptors(Throwable error) {
    String text = error.toString();
    return text.contains("Too many open files") || text.contains("No file descriptors available");
  }

  private static String describeOutOfDescriptors(Throwable error) {
    return ("this process is out of file descriptors (%s); "
            + "raise the limit with ulimit -n, because each lease needs two")
        .formatted(error);
  }

  /** Returns what the sidecar knows of a key. */
  private JsonObject inspect(String policy, String key, Duration timeout, Wait wait) {
    String path = "/v1/locks/" + Wire.encode(policy) + "/" + Wire.encode(key);
    JsonObject state = call("GET " + path, "", 200, timeout, wait);
    if (!state.has("held")) {
      throw UnavailableException.noSidecar("the response of " + url + " is not the state of a key");
    }
    return state;
  }

  private byte[] format(String methodAndPath, String headers, String body) {
    var text = new StringBuilder(methodAndPath).append(" HTTP/1.1\r\nHost: ").append(host);
    text.append("\r\n").append(headers);

    if (tokenFile.isPresent()) {
      text.append("Authorization: Bearer ").append(readToken(tokenFile.get())).append("\r\n");
    }
    if (!body.isEmpty()) {
      text.append("Content-Type: application/json\r\n");
      text.append("Content-Length: ").append(body.getBytes(UTF_8).length).append("\r\n");
    }
    return text.append("\r\n").append(body).toString().getBytes(UTF_8);
  }

  static SocketAddress parseUrl(String url) {
    // The value is not quoted, because it may be a backend's URL with a password.
    String expected = "the url (PAWL_URL) must be http://HOST:PORT, unix:/PATH or memory:";

    // URI refuses an underscore in a host, but the names in Docker Compose often have one.
    String masked = url.replace('_', 'x');

    URI uri;
    try {
      if (url.startsWith("unix:/")) {
        return UnixDomainSocketAddress.of(url.substring("unix:".length()));
      }
      uri = new URI(masked);
    } catch (URISyntaxException | InvalidPathException e) {
      throw InvalidException.field(expected);
    }

    String origin = "http://" + uri.getHost() + (uri.getPort() < 0 ? "" : ":" + uri.getPort());
    if (uri.getPort() > 65_535 || !(masked.equals(origin) || masked.equals(origin + "/"))) {
      throw InvalidException.field(expected);
    }

    String host = url.substring("http://".length()).substring(0, uri.getHost().length());
    int port = uri.getPort() < 0 ? 80 : uri.getPort();
    return InetSocketAddress.createUnresolved(host, port);
  }

  /** Reads the token for each request, because the sidecar creates the file when it starts. */
  private static String readToken(Path file) {
    String name = "the token file " + file + " (PAWL_TOKEN_FILE)";
    String token;
    try {
      // Unlike most ways to read a file, this one works on a thread that is interrupted.
      token = Files.readString(file, ISO_8859_1).strip();
    } catch (NoSuchFileException e) {
      throw UnavailableException.noSidecar(name + " does not exist; is the sidecar up?");
    } catch (IOException e) {
      if (isOutOfDescriptors(e)) {
        throw UnavailableException.noSidecar(describeOutOfDescriptors(e));
      }
      throw new InvalidException("unauthorized", "cannot read " + name + ": " + e);
    }

    if (!token.chars().allMatch(character -> character >= ' ' && character <= '~')) {
      throw new InvalidException("unauthorized", name + " must contain one line of ASCII");
    }
    return token;
  }
}

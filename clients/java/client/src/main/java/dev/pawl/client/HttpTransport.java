package dev.pawl.client;

import static java.nio.charset.StandardCharsets.ISO_8859_1;

import com.google.gson.JsonObject;
import java.io.IOException;
import java.net.URI;
import java.net.URISyntaxException;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.nio.file.Files;
import java.nio.file.NoSuchFileException;
import java.nio.file.Path;
import java.security.NoSuchAlgorithmException;
import java.time.Duration;
import java.util.Optional;
import java.util.concurrent.CompletionException;
import java.util.concurrent.TimeoutException;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLParameters;

/** The transport to a real sidecar. */
final class HttpTransport implements Transport {
  private static final Duration INSPECT_TIMEOUT = Duration.ofSeconds(10);

  private final String url;
  private final Optional<Path> tokenFile;
  private final HttpClient client;

  HttpTransport(String url, Optional<Path> tokenFile) {
    this.url = parseUrl(url);
    this.tokenFile = tokenFile;
    this.client = newClient();
  }

  @Override
  public LeaseStream newStream(AcquireRequest request) {
    return new HttpStream(this, request);
  }

  @Override
  public Optional<Holder> holder(String policy, String key) {
    String path = "/v1/locks/" + Wire.encode(policy) + "/" + Wire.encode(key);
    JsonObject state = call(request(path).build(), 200, INSPECT_TIMEOUT);
    return Wire.text(state, "held").filter("true"::equals).map(held -> Wire.decodeHolder(state));
  }

  @Override
  public String toString() {
    return url;
  }

  HttpRequest.Builder request(String path) {
    HttpRequest.Builder request = HttpRequest.newBuilder(URI.create(url + path));
    tokenFile.ifPresent(file -> request.header("Authorization", "Bearer " + readToken(file)));
    return request;
  }

  HttpRequest.Builder post(String path, JsonObject body) {
    return request(path)
        .header("Content-Type", "application/json")
        .POST(BodyPublishers.ofString(body.toString()));
  }

  void send(Exchange exchange, HttpRequest request) {
    exchange.send(client, request);
  }

  /** Sends a request, and returns the body of its response. An interrupt does not end the call. */
  JsonObject call(HttpRequest request, int expectedStatus, Duration timeout) {
    if (timeout.isZero()) {
      throw UnavailableException.noSidecar("the lease's deadline left no time for the request");
    }

    var exchange = new Exchange(Optional.empty());
    send(exchange, request);
    if (!Threads.awaitUninterruptibly(exchange.response(), timeout)) {
      exchange.abort();
      throw UnavailableException.noSidecar(describeFailure(new TimeoutException()));
    }

    Exchange.Response response;
    try {
      response = exchange.response().join();
    } catch (CompletionException error) {
      throw UnavailableException.noSidecar(describeFailure(error));
    }
    if (response.status() != expectedStatus) {
      throw Wire.decodeError(response.status(), response.body());
    }
    return response.body();
  }

  /** Names only the class of the error, because its message may quote bytes with a lease id. */
  String describeFailure(Throwable error) {
    Throwable cause = error instanceof CompletionException ? error.getCause() : error;
    return "the sidecar at "
        + url
        + " does not respond ("
        + cause.getClass().getSimpleName()
        + "); check that it runs, and that PAWL_URL is its address";
  }

  private static String parseUrl(String url) {
    if (url.startsWith("unix:")) {
      throw InvalidException.field(
          "the url (PAWL_URL) is "
              + url
              + ", but Java's HTTP client cannot use unix: sockets; "
              + "use the sidecar's TCP address, such as http://127.0.0.1:4600");
    }

    String expected = "the url (PAWL_URL) must be http://HOST:PORT or memory:, but is " + url;
    URI uri;
    try {
      uri = new URI(url);
    } catch (URISyntaxException e) {
      throw InvalidException.field(expected);
    }

    String origin = "http://" + uri.getHost() + (uri.getPort() < 0 ? "" : ":" + uri.getPort());
    if (uri.getPort() > 65_535 || !(url.equals(origin) || url.equals(origin + "/"))) {
      throw InvalidException.field(expected);
    }
    return origin;
  }

  private static HttpClient newClient() {
    // The API has no TLS. Without a context of its own, the HTTP client would load the trust store,
    // and fix the JVM's default context before the application has configured it.
    SSLContext unusedContext;
    try {
      unusedContext = SSLContext.getInstance("TLS");
    } catch (NoSuchAlgorithmException e) {
      throw new IllegalStateException("every Java platform supports TLS", e);
    }

    return HttpClient.newBuilder()
        .version(HttpClient.Version.HTTP_1_1)
        .proxy(HttpClient.Builder.NO_PROXY)
        .executor(Threads.WORKERS)
        .sslContext(unusedContext)
        .sslParameters(new SSLParameters())
        .build();
  }

  /** Reads the token for each request, because the sidecar creates the file when it starts. */
  private static String readToken(Path file) {
    String name = "the token file " + file + " (PAWL_TOKEN_FILE)";
    String token;
    try {
      token = Files.readString(file, ISO_8859_1).strip();
    } catch (NoSuchFileException e) {
      throw UnavailableException.noSidecar(name + " does not exist; is the sidecar up?");
    } catch (IOException e) {
      throw new InvalidException("unauthorized", "cannot read " + name + ": " + e);
    }

    if (!token.chars().allMatch(character -> character >= ' ' && character <= '~')) {
      throw new InvalidException("unauthorized", name + " must contain one line of ASCII");
    }
    return token;
  }
}

package dev.pawl.client;

import static java.lang.System.Logger.Level.WARNING;

import com.google.gson.JsonObject;
import java.io.IOException;
import java.time.Duration;
import java.util.Optional;
import java.util.function.Consumer;

/** An acquire whose response is an event stream. No other class knows the lease id. */
final class HttpStream implements LeaseStream, Exchange.StreamReader {
  private static final System.Logger LOG = System.getLogger(HttpStream.class.getName());

  /** How long to wait for the end of a stream that the sidecar is about to end. */
  private static final Duration END_TIMEOUT = Duration.ofMillis(250);

  private final HttpTransport transport;
  private final AcquireRequest request;
  private final Exchange exchange = new Exchange(Optional.of(this));
  private volatile Consumer<Event> listener;
  private volatile Moment lastReceived = Moment.now();
  private volatile String leasePath;
  private volatile boolean isEnding;
  private volatile boolean isFailing;
  private volatile boolean hasSeenPolicy;

  /** Null unless the client renews the lease. */
  private volatile Renewer renewer;

  // The event that is being read. The connection delivers one line at a time.
  private final StringBuilder eventData = new StringBuilder();
  private String eventName = "";

  HttpStream(HttpTransport transport, AcquireRequest request) {
    this.transport = transport;
    this.request = request;
  }

  @Override
  public void open(Consumer<Event> eventListener, Moment giveUpAt) {
    listener = eventListener;
    String body = Wire.acquireBody(request).toString();
    transport.openStream(exchange, Wire.acquirePath(request), body, giveUpAt);
  }

  @Override
  public void poll() {
    exchange.poll();
  }

  @Override
  public Moment lastReceived() {
    return lastReceived;
  }

  @Override
  public boolean hasSeenPolicy() {
    return hasSeenPolicy;
  }

  @Override
  public void startRenewals(Event.Granted grant) {
    renewer = new Renewer(grant, timeout -> renew(new JsonObject(), timeout));
    renewer.start();
    var _ = exchange.response().whenComplete((_, _) -> stopRenewals());
  }

  @Override
  public void setMaxHold(Duration maxHold, Duration timeout) {
    var body = new JsonObject();
    body.addProperty("maxHold", Durations.format(maxHold));

    Wire.decodeEvent("renewed", renew(body, timeout)).ifPresent(listener);
  }

  @Override
  public void release(Duration timeout) {
    deleteAtMostTwice("", timeout);
  }

  @Override
  public void giveUp(Duration timeout) {
    deleteAtMostTwice("?gaveUp=true", timeout);
  }

  @Override
  public void mark(Optional<Duration> keep, Duration timeout) {
    delete("?done=true" + keep.map(time -> "&keep=" + Durations.format(time)).orElse(""), timeout);
  }

  @Override
  public void close(Duration timeout) {
    stopRenewals();
    if (isEnding && !exchange.response().isDone()) {
      exchange.poll();
      Threads.awaitUninterruptibly(exchange.response(), Durations.min(timeout, END_TIMEOUT));
    }
    exchange.abort();
  }

  private JsonObject renew(JsonObject body, Duration timeout) {
    return transport.call("POST " + leasePath + "/renew", body.toString(), 200, timeout);
  }

  private void stopRenewals() {
    if (renewer != null) {
      renewer.stop();
    }
  }

  /** Repeats a release whose connection has ended. A mark has its own retries. */
  private void deleteAtMostTwice(String query, Duration timeout) {
    Moment giveUpAt = Moment.after(timeout);
    try {
      delete(query, timeout);
      return;
    } catch (UnavailableException error) {
      if (!error.code().equals("no_sidecar") || giveUpAt.hasPassed()) {
        throw error;
      }
    }

    // The sidecar may have closed an idle connection just then, and others with it.
    transport.closeIdleConnections();
    try {
      delete(query, giveUpAt.remaining());
    } catch (LostException lost) {
      // The first request may have taken effect.
      if (!lost.reason().equals(Event.Ended.RELEASED.reason())) {
        throw lost;
      }
    }
  }

  private void delete(String query, Duration timeout) {
    stopRenewals();
    transport.call("DELETE " + leasePath + query, "", 204, timeout);
    isEnding = true;
  }

  /** Parses the format {@code text/event-stream}, in which an empty line ends an event. */
  @Override
  public void onLine(String line) {
    lastReceived = Moment.now();

    if (line.startsWith("event:")) {
      eventName = line.substring("event:".length()).strip();
    } else if (line.startsWith("data:")) {
      eventData.append(line, "data:".length(), line.length()).append('\n');
    } else if (line.isEmpty()) {
      if (!eventName.isEmpty()) {
        onEvent(eventName, Wire.parse(eventData.toString()));
      }
      eventName = "";
      eventData.setLength(0);
    }
  }

  private void onEvent(String name, JsonObject data) {
    if (name.equals("queued") || name.equals("failing") || name.equals("granted")) {
      hasSeenPolicy = true;
    }

    if (name.equals("granted")) {
      leasePath = "/v1/leases/" + Wire.encode(Wire.text(data, "leaseId").orElse(""));
    } else if (name.equals("failed") || name.equals("lost")) {
      isEnding = true;
    } else if (name.equals("queued")) {
      isFailing = false;
    } else if (name.equals("failing") && request.isTry()) {
      Wire.decodeEvent("failed", data).ifPresent(listener);
    } else if (name.equals("failing") && !isFailing) {
      isFailing = true;
      warnOfFailure(Wire.text(data, "detail").orElse("the sidecar gave no reason"));
    }
    Wire.decodeEvent(name, data).ifPresent(listener);
  }

  /** The log may block, and this thread reads the streams of all leases. */
  private void warnOfFailure(String detail) {
    String message =
        "still waiting for "
            + request.describeKeys()
            + ", but backend calls are failing: "
            + detail;
    Threads.runHandler(() -> LOG.log(WARNING, message));
  }

  @Override
  public void onError(IOException error) {
    lastReceived = Moment.now();
    listener.accept(Event.Ended.disconnected(transport.describeFailure(error)));
  }

  @Override
  public void onEnd(Exchange.Response response) {
    lastReceived = Moment.now();

    if (response.status() == 200) {
      listener.accept(Event.Ended.disconnected("the sidecar ended the stream"));
    } else {
      listener.accept(Wire.decodeRefusal(response.status(), response.body()));
    }
  }
}

package dev.pawl.client;

import com.google.gson.JsonObject;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.net.http.HttpResponse.BodySubscribers;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Flow;
import java.util.concurrent.Future;
import java.util.function.Consumer;

/**
 * One HTTP request, whose response is read line by line.
 *
 * <p>The end of the response is taken from the body, and not from the future of {@code sendAsync}.
 * That future completes in the common pool, which the application may have exhausted.
 */
final class Exchange implements Flow.Subscriber<String> {
  private static final int MAX_BODY_LENGTH = 1 << 20;

  /** A complete response. Its body is empty if it was streamed. */
  record Response(int status, JsonObject body) {}

  private final Optional<Consumer<String>> streamReader;
  private final CompletableFuture<Response> response = new CompletableFuture<>();
  private final StringBuilder body = new StringBuilder();
  private volatile int status;
  private volatile Future<?> sending;
  private volatile Flow.Subscription subscription;
  private volatile boolean isAborted;

  /** Creates an exchange. If there is a reader, it gets the lines of a response with status 200. */
  Exchange(Optional<Consumer<String>> streamReader) {
    this.streamReader = streamReader;
  }

  CompletableFuture<Response> response() {
    return response;
  }

  boolean isAborted() {
    return isAborted;
  }

  void send(HttpClient client, HttpRequest request) {
    CompletableFuture<HttpResponse<Void>> future =
        client.sendAsync(
            request,
            head -> {
              status = head.statusCode();
              return BodySubscribers.fromLineSubscriber(this);
            });
    sending = future;

    // An error before the body is reported only here.
    var unused =
        future.exceptionally(
            error -> {
              onError(error);
              return null;
            });
  }

  /** Closes the connection, unless the response is complete and another request may be using it. */
  void abort() {
    isAborted = true;
    if (response.isDone()) {
      return;
    }

    if (subscription != null) {
      subscription.cancel();
    } else if (sending != null) {
      sending.cancel(true);
    }
  }

  @Override
  public void onSubscribe(Flow.Subscription lines) {
    subscription = lines;
    if (isAborted) {
      lines.cancel();
    } else {
      lines.request(Long.MAX_VALUE);
    }
  }

  @Override
  public void onNext(String line) {
    if (status == 200 && streamReader.isPresent()) {
      streamReader.get().accept(line);
    } else if (body.length() < MAX_BODY_LENGTH) {
      body.append(line).append('\n');
    }
  }

  @Override
  public void onError(Throwable error) {
    response.completeExceptionally(error);
  }

  @Override
  public void onComplete() {
    response.complete(new Response(status, Wire.parse(body.toString())));
  }
}

package dev.pawl.probe;

import static java.util.Objects.requireNonNullElse;

import com.google.gson.JsonArray;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import dev.pawl.client.HeldException;
import dev.pawl.client.Holder;
import dev.pawl.client.Lease;
import dev.pawl.client.LockOptions;
import dev.pawl.client.PawlClient;
import dev.pawl.client.PawlException;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Optional;

/** Converts between the driver's JSON and the client's types. */
final class Protocol {
  /** The error with which the driver lets the work fail. */
  static final class WorkException extends Exception {
    private static final long serialVersionUID = 1L;

    WorkException(String message) {
      super(message);
    }
  }

  private Protocol() {}

  static Optional<JsonElement> field(JsonObject object, String name) {
    return Optional.ofNullable(object.get(name)).filter(value -> !value.isJsonNull());
  }

  static List<String> keys(JsonObject command) {
    return command.get("keys") instanceof JsonArray keys
        ? keys.asList().stream().map(JsonElement::getAsString).toList()
        : List.of(command.get("key").getAsString());
  }

  static PawlClient client(JsonObject command) {
    PawlClient.Builder builder = PawlClient.builder();
    for (var option : optionsOf(command).entrySet()) {
      JsonElement value = option.getValue();
      switch (option.getKey()) {
        case "url" -> builder.url(value.getAsString());
        case "policy" -> builder.policy(value.getAsString());
        case "tokenFile" -> builder.tokenFile(Path.of(value.getAsString()));
        case "retryForMs" -> builder.retryFor(duration(value));
        default -> throw new UnsupportedOperationException(option.getKey());
      }
    }
    return builder.build();
  }

  static LockOptions options(JsonObject command) {
    LockOptions options = LockOptions.defaults();
    for (var option : optionsOf(command).entrySet()) {
      JsonElement value = option.getValue();
      options =
          switch (option.getKey()) {
            case "policy" -> options.withPolicy(value.getAsString());
            case "owner" -> options.withOwner(value.getAsString());
            case "ttlMs" -> options.withTtl(duration(value));
            case "maxHoldMs" -> options.withMaxHold(duration(value));
            case "minHoldMs" -> options.withMinHold(duration(value));
            case "marginMs" -> options.withMargin(duration(value));
            case "waitMs" -> options.withWait(duration(value));
            case "shared" -> options.withShared(value.getAsBoolean());
            case "reentrant" -> options.withReentrant(value.getAsBoolean());
            case "permits" -> options.withPermits(value.getAsInt());
            case "renewByClient" -> options.withRenewByClient(value.getAsBoolean());
            case "occurrence" -> options.withOccurrence(value.getAsString());
            case "timeoutMs" -> options.withTimeout(duration(value));
            case "keepMs" -> options.withKeep(duration(value));
            case "skipIfHeld" -> options.withSkipIfHeld(value.getAsBoolean());
            default -> throw new UnsupportedOperationException(option.getKey());
          };
    }
    return options;
  }

  static boolean isReentrant(JsonObject command) {
    return field(optionsOf(command), "reentrant").map(JsonElement::getAsBoolean).orElse(false);
  }

  static JsonObject grant(Lease lease) {
    var tokens = new JsonObject();
    lease.tokens().forEach(tokens::addProperty);

    var grant = new JsonObject();
    grant.addProperty("token", lease.token());
    grant.add("tokens", tokens);
    lease.permit().ifPresent(permit -> grant.addProperty("permit", permit));
    grant.addProperty("text", lease.toString());
    return grant;
  }

  static JsonObject holder(Holder holder) {
    var fields = new JsonObject();
    fields.addProperty("owner", holder.owner());
    holder.token().ifPresent(token -> fields.addProperty("token", token));
    return fields;
  }

  static JsonObject error(Exception error) {
    var fields = new JsonObject();
    fields.addProperty(
        "kind",
        error instanceof InterruptedException
            ? "Cancelled"
            : error.getClass().getSimpleName().replace("Exception", ""));
    fields.addProperty("message", error.getMessage());

    if (error instanceof PawlException known) {
      fields.addProperty("code", known.code());
      fields.addProperty("reason", known.reason());
      fields.addProperty("retryAfterMs", known.retryAfter().map(Duration::toMillis).orElse(null));
    }
    if (error instanceof HeldException held) {
      fields.addProperty("holder", held.holder().map(Holder::owner).orElse(null));
    }
    if (requireNonNullElse(error.getCause(), error) instanceof WorkException work) {
      fields.addProperty("workError", work.getMessage());
    }
    return fields;
  }

  private static JsonObject optionsOf(JsonObject command) {
    return command.get("options") instanceof JsonObject options ? options : new JsonObject();
  }

  private static Duration duration(JsonElement millis) {
    return Duration.ofNanos(Math.round(millis.getAsDouble() * 1e6));
  }
}

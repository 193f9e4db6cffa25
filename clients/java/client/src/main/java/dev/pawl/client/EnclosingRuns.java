package dev.pawl.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.JsonArray;
import com.google.gson.JsonObject;
import java.net.URLDecoder;
import java.util.List;
import java.util.Optional;
import java.util.function.Function;
import java.util.regex.Pattern;
import java.util.stream.IntStream;
import java.util.stream.StreamSupport;

/** Refuses an acquire that would wait for a {@code pawl run}, which waits for this process. */
final class EnclosingRuns {
  /** An entry of {@code PAWL_HELD} is {@code POLICY/KEY=TOKEN}, with an escaped key. */
  private static final Pattern ENTRY = Pattern.compile("([^ /]+)/([^ =]+)=(\\d+)");

  private static final Pattern BAD_ESCAPE = Pattern.compile("%(?!\\p{XDigit}{2})");

  private record RunLease(String policy, String key, String token) {}

  private final List<RunLease> leases;

  EnclosingRuns(String variable) {
    this.leases =
        ENTRY
            .matcher(variable)
            .results()
            .filter(entry -> !BAD_ESCAPE.matcher(entry.group(2)).find())
            .map(
                entry ->
                    new RunLease(
                        entry.group(1), URLDecoder.decode(entry.group(2), UTF_8), entry.group(3)))
            .toList();
  }

  /**
   * Fails if runs hold a key of the request, or all of its permits. {@code inspect} returns the
   * state of a key.
   */
  void check(AcquireRequest request, Function<String, JsonObject> inspect) {
    if (leases.isEmpty()) {
      return;
    }

    int permits = Math.max(1, request.options().get(Option.PERMITS).orElse(1));
    for (String key : request.keys()) {
      if (IntStream.range(0, permits)
          .allMatch(permit -> holds(AcquireRequest.permitKey(key, permit), request, inspect))) {
        throw InvalidException.nested(
            "the key "
                + key
                + " is held by the `pawl run` that started this process; remove one of the two"
                + " locks, or use the run's token from PAWL_FENCING_TOKEN");
      }
    }
  }

  /** Asks the sidecar, because the variable can outlive its lease, as in a daemon. */
  private boolean holds(String key, AcquireRequest request, Function<String, JsonObject> inspect) {
    if (leases.stream().noneMatch(lease -> lease.key().equals(key))) {
      return false;
    }

    JsonObject state = inspect.apply(key);
    String policy = Wire.text(state, "policy").orElse("");
    return state.get("holders") instanceof JsonArray holders
        && StreamSupport.stream(holders.spliterator(), false)
            .filter(JsonObject.class::isInstance)
            .map(JsonObject.class::cast)
            .filter(holder -> !(request.isShared() && isShared(holder)))
            .flatMap(holder -> Wire.text(holder, "fencingToken").stream())
            .anyMatch(token -> leases.contains(new RunLease(policy, key, token)));
  }

  private static boolean isShared(JsonObject holder) {
    return Wire.text(holder, "mode").equals(Optional.of("shared"));
  }
}

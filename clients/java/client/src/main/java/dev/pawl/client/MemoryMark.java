package dev.pawl.client;

import java.time.Duration;
import java.util.Comparator;
import java.util.LinkedHashMap;
import java.util.Optional;
import java.util.SequencedMap;

/** The last occurrences of a job in the test double. Expired ones keep their place. */
final class MemoryMark {
  private static final int MAX_OCCURRENCES = 256;

  /** For this long, a run without {@code keep} is not pushed out by a burst of such runs. */
  private static final Duration BURST_WINDOW = Duration.ofMinutes(15);

  private record Run(Moment doneUntil, Moment protectedUntil) {}

  /** The oldest comes first. A run without an occurrence has the empty name. */
  private final SequencedMap<String, Run> runs = new LinkedHashMap<>();

  void add(String occurrence, Optional<Duration> keep) {
    Moment protectedUntil = Moment.after(keep.isEmpty() ? BURST_WINDOW : Duration.ZERO);
    runs.putLast(occurrence, new Run(Moment.after(keep.orElse(Durations.MAX)), protectedUntil));

    if (runs.size() > MAX_OCCURRENCES) {
      runs.pollFirstEntry();
    }
  }

  /** Returns the event that ends a request whose run must not start. */
  Optional<Event> findRefusal(String occurrence, Optional<Duration> keep) {
    Run run = runs.get(occurrence);
    if (run != null && !run.doneUntil().hasPassed()) {
      return Optional.of(new Event.AlreadyDone());
    }
    if (keep.isPresent() || runs.size() < MAX_OCCURRENCES) {
      return Optional.empty();
    }

    return runs.values().stream()
        .map(each -> each.protectedUntil().remaining())
        .min(Comparator.naturalOrder())
        .filter(Duration::isPositive)
        .map(delay -> new Event.Refused(burstError(delay)));
  }

  private static InvalidException burstError(Duration delay) {
    String message =
        "did not start the run: the key remembers only "
            + MAX_OCCURRENCES
            + " occurrences, and all of them ran in the last 15 minutes, so one could run twice;"
            + " give each item, such as a tenant or a message, a key of its own, under which it"
            + " runs anew, or if the oldest occurrences may run again, set keep";
    return new InvalidException("too_many_occurrences", message, "", delay, null, null);
  }
}

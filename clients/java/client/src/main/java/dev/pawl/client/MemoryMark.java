package dev.pawl.client;

import java.time.Duration;
import java.util.LinkedHashMap;
import java.util.Optional;
import java.util.SequencedMap;

/** The last occurrences of a job in the test double. Expired ones keep their place. */
final class MemoryMark {
  private static final int MAX_OCCURRENCES = 256;

  /** A full mark of runs without {@code keep} is a burst if they span at most this long. */
  private static final Duration BURST_SPAN = Duration.ofMinutes(15);

  /** A burst refuses another run without {@code keep} until its oldest run is this old. */
  private static final Duration BURST_LIFETIME = Duration.ofDays(1);

  private record Run(Moment doneAt, Optional<Duration> keep) {}

  /** The oldest comes first. A run without an occurrence has the empty name. */
  private final SequencedMap<String, Run> runs = new LinkedHashMap<>();

  void add(String occurrence, Optional<Duration> keep) {
    runs.putLast(occurrence, new Run(Moment.now(), keep));

    if (runs.size() > MAX_OCCURRENCES) {
      runs.pollFirstEntry();
    }
  }

  /** Returns the event that ends a request whose run must not start. */
  Optional<Event> findRefusal(String occurrence, Optional<Duration> keep) {
    Run run = runs.get(occurrence);
    if (run != null && !run.doneAt().plus(run.keep().orElse(Durations.MAX)).hasPassed()) {
      return Optional.of(new Event.AlreadyDone());
    }

    Duration delay = keep.isEmpty() ? burstRemaining() : Duration.ZERO;
    return delay.isZero() ? Optional.empty() : Optional.of(new Event.Refused(burstError(delay)));
  }

  /** Returns how long the mark remains a burst, or zero if it is none. */
  private Duration burstRemaining() {
    if (runs.size() < MAX_OCCURRENCES
        || runs.values().stream().anyMatch(run -> run.keep().isPresent())) {
      return Duration.ZERO;
    }

    Moment oldest = runs.firstEntry().getValue().doneAt();
    Moment newest = runs.lastEntry().getValue().doneAt();
    boolean isBurst = newest.since(oldest).compareTo(BURST_SPAN) <= 0;
    return isBurst ? oldest.plus(BURST_LIFETIME).remaining() : Duration.ZERO;
  }

  private static InvalidException burstError(Duration delay) {
    String message =
        "did not start the run: the key remembers only "
            + MAX_OCCURRENCES
            + " occurrences, and all of them ran within 15 minutes, so it refuses new ones for a"
            + " day; give each item, such as a tenant or a day of a backfill, a key of its own,"
            + " under which it runs anew, or if all runs may repeat, as they do when a loop over"
            + " more than "
            + MAX_OCCURRENCES
            + " items starts again, set keep";
    return new InvalidException("too_many_occurrences", message, "", delay, null, null, false);
  }
}

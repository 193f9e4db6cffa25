package dev.pawl.client;

import java.time.Duration;
import java.util.Optional;

/**
 * The lease of one run of a job, from {@link PawlClient#startOnce}. Closing it without {@link
 * #markDone} leaves the run to the next caller.
 */
public final class JobRun extends Lease {
  JobRun(LeaseState state) {
    super(state);
  }

  /**
   * Marks the run as done, and releases the lease. This is retried for up to 10 s, but not beyond
   * the deadline, and an interrupt does not end it.
   *
   * @throws LostException if the lease was lost, in which case the run is not marked
   * @throws UnavailableException with the code {@code not_marked}, if the mark is not confirmed
   */
  public void markDone() {
    finish(state -> state.mark(Optional.empty()));
  }

  /**
   * Does the same as {@link #markDone()}, but overrides the option {@code keep}.
   *
   * @param keep how long from now the run counts as done
   */
  public void markDone(Duration keep) {
    Optional<Duration> override = Optional.of(Durations.bounded("keep", keep));
    finish(state -> state.mark(override));
  }
}

package dev.pawl.client;

import java.time.Duration;
import java.util.Optional;
import java.util.function.Consumer;

/**
 * The lease of one run of a job, from {@link PawlClient#startOnce}. Closing it without {@link
 * #markDone} leaves the run to the next caller.
 */
public final class JobRun extends Lease {
  JobRun(Share share) {
    super(share);
  }

  /**
   * Limits the rest of the run, for a framework that closes the lease after a timeout. The lease is
   * lost with the reason {@code deadline} a margin before that time, but in its last fifth.
   *
   * <p>This sends no request, so the key stays locked until the lease is closed. A later call
   * replaces the limit, unless the lease is already lost.
   *
   * @param time the time from now
   */
  public void expireAfter(Duration time) {
    share().state().expireAfter(Durations.unbounded("time", time));
  }

  /**
   * Does the same as {@link #interruptOnLoss}, unless the lease is lost only because the time of
   * {@link #expireAfter} is nearly over.
   */
  public void interruptOnEarlyLoss() {
    interruptOnLossIf(() -> !share().state().hasExpired());
  }

  /**
   * Marks the run as done, and releases the lease. This is retried for up to 10 s, but not beyond
   * the deadline, and an interrupt does not end it. It first waits until the {@linkplain
   * LockOptions#withReentrant nested} leases of the run are closed, or the lease is lost.
   *
   * @throws LostException if the lease was lost, in which case the run is not marked
   * @throws UnavailableException with the code {@code not_marked}, if the mark is not confirmed
   */
  public void markDone() {
    finish(share -> share.closeWithMark(state -> state.mark(Optional.empty())));
  }

  /**
   * Does the same as {@link #markDone()}, but overrides the option {@code keep}.
   *
   * @param keep how long from now the run counts as done, if it stays among the key's last 256
   *     occurrences
   */
  public void markDone(Duration keep) {
    Optional<Duration> override = Optional.of(Durations.bounded("keep", keep));
    finish(share -> share.closeWithMark(state -> state.mark(override)));
  }

  /**
   * Releases the lease, and has the job skipped for some time, whether or not its work is complete.
   * Unlike {@link #markDone(Duration)}, this succeeds in the margin before {@link #expireAfter}.
   *
   * @param keep how long from now the job is skipped, which may be zero
   * @throws LostException if that limit has passed, or the lease was lost for another reason
   * @throws UnavailableException with the code {@code not_marked}, if the mark is not confirmed
   */
  public void closeFor(Duration keep) {
    Duration bounded = Durations.bounded("keep", keep);
    Consumer<LeaseState> release = state -> state.closeFor(bounded);
    if (bounded.isZero()) {
      finish(share -> share.close(release));
    } else {
      finish(share -> share.closeWithMark(release));
    }
  }
}

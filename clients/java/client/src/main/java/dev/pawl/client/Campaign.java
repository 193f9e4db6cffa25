package dev.pawl.client;

import static java.lang.System.Logger.Level.WARNING;

import java.time.Duration;
import java.util.Optional;

/** One call of {@code lead}, which outlasts losses, outages and a missing policy. */
final class Campaign {
  private static final System.Logger LOG = System.getLogger(Campaign.class.getName());
  private static final Duration DELAY = Duration.ofSeconds(1);

  private final Acquirer acquirer;
  private final AcquireRequest request;

  /** Whether a response has shown that the policy's name is no typo. */
  private boolean hasSeenPolicy;

  /** Whether the policy's current absence has been logged. */
  private boolean hasWarned;

  Campaign(Acquirer acquirer, AcquireRequest request) {
    this.acquirer = acquirer;
    this.request = request;
  }

  /** Runs the work in each term, until it ends while it leads. */
  <E extends Exception> void run(Work<E> work) throws E, InterruptedException {
    while (true) {
      Optional<LostException> loss = Term.run(awaitTerm(), work);
      if (loss.isEmpty()) {
        return;
      }

      warn(loss.get().getMessage(), loss.get().getCause());
      Threads.sleep(DELAY);
    }
  }

  private Lease awaitTerm() throws InterruptedException {
    while (true) {
      try {
        return new Lease(acquirer.acquire(request, this::onPolicySeen).orElseThrow());
      } catch (LostException | UnavailableException error) {
        warn(error.getMessage(), error.getCause());
      } catch (InvalidException refusal) {
        if (!isPolicyMissing(refusal)) {
          throw refusal;
        }
        if (!hasWarned) {
          warn(refusal.getMessage() + "; waiting until the policy is created", null);
        }
        hasWarned = true;
      }
      Threads.sleep(DELAY);
    }
  }

  private void onPolicySeen() {
    hasSeenPolicy = true;
    hasWarned = false;
  }

  /** Returns whether the policy is deleted, as it is for a move, or is yet to come. */
  private boolean isPolicyMissing(InvalidException refusal) {
    return refusal.hasNoPolicies() || (hasSeenPolicy && refusal.code().equals("unknown_policy"));
  }

  private void warn(String message, Throwable cause) {
    LOG.log(
        WARNING, "retrying leader election for " + request.describeKeys() + ": " + message, cause);
  }
}

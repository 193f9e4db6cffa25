/** Lets a leader wait for a policy that was deleted, as it is for a move, or is yet to come. */

import { InvalidError, PawlError, UnavailableError } from "./errors.js";
import type { StreamEvent } from "./transport.js";

/** Follows the responses to the acquires of one `lead` call. */
export class MissingPolicy {
  #hasSeenPolicy = false;
  #isReported = false;

  /** Takes note of an event up to the grant. */
  observe(event: StreamEvent): void {
    if (showsPolicy(event)) {
      this.#hasSeenPolicy = true;
      this.#isReported = false;
    }
  }

  /** Returns whether an acquire has failed for want of the policy, and not because of a typo. */
  explains(error: unknown): error is InvalidError {
    if (!(error instanceof InvalidError)) {
      return false;
    }
    return (error.code === "unknown_policy" && this.#hasSeenPolicy) || error.policies?.length === 0;
  }

  /** Calls `onError`, unless it has been called since the policy was last seen. */
  report({ message, code }: InvalidError, onError: (error: UnavailableError) => void): void {
    if (!this.#isReported) {
      this.#isReported = true;
      onError(new UnavailableError(`${message}; waiting until the policy is created`, code));
    }
  }
}

/** Returns whether only a sidecar that knows the policy sends this event. */
function showsPolicy(event: StreamEvent): boolean {
  if (event.type !== "refused" || !(event.error instanceof PawlError)) {
    return event.type === "waiting" || event.type === "granted";
  }

  const { code, reason } = event.error;
  const isMoving = code === "policy_not_ready" && (reason === "HeldBack" || reason === "Draining");
  return isMoving || code.startsWith("backend_");
}

/**
 * Renews the lease of a leader with `renewByClient`.
 *
 * The sidecar counts a renewal on arrival, but holds back the response while the backend fails.
 * So each one is abandoned when the next is due, and only the stream says how long the lease lasts.
 */

import { debug } from "./log.js";
import { timeUntil } from "./time.js";
import type { Granted, Stream } from "./transport.js";

const RENEWALS_PER_TTL = 5;

/** Renews by a timer, until the stream ends or the returned function is called. */
export function startRenewals(stream: Stream, grant: Granted, name: string): () => void {
  const intervalMs = grant.ttlMs / RENEWALS_PER_TTL;
  const stopped = new AbortController();

  const renew = () => {
    if (!stream.isFinished) {
      timer = setTimeout(renew, intervalMs);
      stream
        .renew(intervalMs, stopped.signal)
        .catch((error) => debug("a renewal of %s has failed: %s", name, error.message));
    }
  };
  // A grant may arrive with only half of its ttl left.
  let timer = setTimeout(renew, Math.max(0, timeUntil(grant.deadline) - grant.ttlMs + intervalMs));

  return () => {
    clearTimeout(timer);
    stopped.abort();
  };
}

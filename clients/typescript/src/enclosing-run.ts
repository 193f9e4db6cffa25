/** Refuses an acquire that would wait for a `pawl run`, which waits for this process. */

import { unescape as decode } from "node:querystring";
import { InvalidError } from "./errors.js";
import { permitKey } from "./limits.js";
import type { AcquireRequest } from "./request.js";
import type { KeyState } from "./wire.js";

type Inspect = (policy: string, key: string, signal?: AbortSignal) => Promise<KeyState>;

/** The leases of the `pawl run` commands that have started this process. */
export class EnclosingRuns {
  readonly #leases: { policy: string; key: string; token: number }[] = [];
  readonly #inspect: Inspect;

  /** Parses `PAWL_HELD`, whose entries are `POLICY/KEY=TOKEN` with an escaped key. */
  constructor(variable: string, inspect: Inspect) {
    this.#inspect = inspect;
    for (const [, policy = "", key = "", token] of variable.matchAll(/([^ /]+)\/([^ =]+)=(\d+)/g)) {
      this.#leases.push({ policy, key: decode(key), token: Number(token) });
    }
  }

  /** Rejects with an `InvalidError` if runs hold a key of the request, or all of its permits. */
  async check(request: AcquireRequest): Promise<void> {
    const permits = Math.max(1, request.permits ?? 1);

    for (const key of request.keys) {
      let held = 0;
      while (held < permits && (await this.#holds(permitKey(key, held), request))) {
        held += 1;
      }

      if (held === permits) {
        throw new InvalidError(
          `the key ${key} is held by the \`pawl run\` that started this process; ` +
            "remove one of the two locks, or use the run's token from PAWL_FENCING_TOKEN",
          "nested_lock",
        );
      }
    }
  }

  /** Asks the sidecar, because the variable can outlive its lease, as in a daemon. */
  async #holds(key: string, request: AcquireRequest): Promise<boolean> {
    const leases = this.#leases.filter((lease) => lease.key === key);
    if (leases.length === 0) {
      return false;
    }

    const { policy, holders } = await this.#inspect(request.policy, key, request.signal);
    return holders.some(
      ({ fencingToken, mode }) =>
        !(request.shared && mode === "shared") &&
        leases.some((lease) => lease.policy === policy && lease.token === fencingToken),
    );
  }
}

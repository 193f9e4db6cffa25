/** The arguments of an acquire, and their validation. */

import { inspect, types } from "node:util";
import { InvalidError } from "./errors.js";
import type { LeadOptions, LockOptions, OnceOptions, TryLockOptions } from "./options.js";
import type { StreamEvent } from "./transport.js";

/** The longest duration that the API can express. */
export const MAX_DURATION_MS = 99_999 * 3_600_000;

const LEASE_OPTIONS = ["policy", "owner", "ttlMs", "maxHoldMs", "minHoldMs", "marginMs", "signal"];
const MODE_OPTIONS = [...LEASE_OPTIONS, "permits", "shared", "reentrant"];
const OPTIONS = {
  lock: [...MODE_OPTIONS, "waitMs"],
  withLock: [...MODE_OPTIONS, "waitMs"],
  tryLock: [...MODE_OPTIONS, "timeoutMs"],
  once: [...LEASE_OPTIONS, "occurrence", "keepMs", "waitMs", "skipIfHeld"],
  lead: [...LEASE_OPTIONS, "permits", "renewByClient", "onError"],
  holder: ["policy"],
};

export type Operation = keyof typeof OPTIONS;

/** A validated acquire. Its `waitMs` is absent only with `skipIfHeld`. */
export interface AcquireRequest extends LockOptions, TryLockOptions, OnceOptions, LeadOptions {
  policy: string;
  keys: readonly [string, ...string[]];
  isOnce: boolean;
  isTry: boolean;
  occurrence: string | undefined;
  /** Is called with each event up to the grant, also those of attempts that are retried. */
  onEvent?: (event: StreamEvent) => void;
}

/** Validates what the sidecar cannot validate, because it would not reach it intact. */
export function buildRequest(
  operation: Operation,
  defaultPolicy: string,
  key: string | readonly string[],
  options: LockOptions & TryLockOptions & OnceOptions & LeadOptions,
): AcquireRequest {
  checkOptionNames(operation, options, OPTIONS[operation]);
  if (options.reentrant && options.permits !== undefined) {
    throw new InvalidError("reentrant excludes permits; remove one of them", "invalid_field");
  }

  const isOnce = operation === "once";
  const isTry = operation === "tryLock";
  const { skipIfHeld } = options;
  const isList = Array.isArray(key) && !isOnce && operation !== "holder";
  const names: readonly unknown[] = isList ? key : [key];
  const [first, ...others] = new Set(names.map((name) => toText("a key", name, "invalid_key")));
  if (first === undefined) {
    throw new InvalidError("the list of keys is empty; pass at least one key", "invalid_key");
  }

  return {
    policy: toText("policy", options.policy || defaultPolicy, "invalid_field"),
    keys: [first, ...others],
    isOnce,
    isTry,
    skipIfHeld,
    shared: options.shared,
    reentrant: options.reentrant,
    permits: toPermits(options.permits),
    renewByClient: options.renewByClient,
    owner: options.owner,
    signal: options.signal,
    occurrence: toOccurrence(options.occurrence),
    waitMs: isTry ? 0 : (toLimit("waitMs", options.waitMs) ?? (skipIfHeld ? undefined : Infinity)),
    timeoutMs: toDuration("timeoutMs", options.timeoutMs),
    ttlMs: toDuration("ttlMs", options.ttlMs),
    maxHoldMs: toDuration("maxHoldMs", options.maxHoldMs),
    minHoldMs: toDuration("minHoldMs", options.minHoldMs),
    marginMs: toDuration("marginMs", options.marginMs),
    keepMs: toDuration("keepMs", options.keepMs),
  };
}

/** Refuses unknown options. In JavaScript, `wait` for `waitMs` would otherwise wait forever. */
export function checkOptionNames(what: string, options: object, known: readonly string[]): void {
  if (typeof options !== "object" || options === null) {
    const message = `the options of ${what} must be an object, but are ${inspect(options)}`;
    throw new InvalidError(message, "invalid_field");
  }

  const unknown = Object.keys(options).find((name) => !known.includes(name));
  if (unknown !== undefined) {
    const message = `${what} has no option ${unknown}; use ${known.join(", ")}`;
    throw new InvalidError(message, "invalid_field");
  }
}

/** Validates a duration that may be unlimited. */
export function toLimit(name: string, ms: number | undefined): number | undefined {
  return typeof ms === "number" && ms > MAX_DURATION_MS ? Infinity : toDuration(name, ms);
}

function toDuration(name: string, ms: number | undefined): number | undefined {
  if (ms === undefined || (typeof ms === "number" && ms >= 0 && ms <= MAX_DURATION_MS)) {
    return ms;
  }

  throw new InvalidError(
    `${name} must be a number of milliseconds from 0 to ${MAX_DURATION_MS}, but is ${inspect(ms)}`,
    "invalid_field",
  );
}

/** JSON would turn `NaN` into `null`, which the sidecar could take for a plain lock. */
function toPermits(permits: number | undefined): number | undefined {
  if (permits !== undefined && !Number.isInteger(permits)) {
    const message = `permits must be an integer, but is ${inspect(permits)}`;
    throw new InvalidError(message, "invalid_field");
  }
  return permits;
}

function toText(name: string, text: unknown, code: string): string {
  if (typeof text !== "string" || /\p{Surrogate}/u.test(text)) {
    const message = `${name} must be a string of valid Unicode, but is ${inspect(text)}`;
    throw new InvalidError(message, code);
  }
  return text;
}

function toOccurrence(occurrence: string | Date | undefined): string | undefined {
  if (!types.isDate(occurrence)) {
    return occurrence === undefined ? undefined : toText("occurrence", occurrence, "invalid_field");
  }
  if (Number.isNaN(occurrence.getTime())) {
    throw new InvalidError("occurrence is an invalid Date", "invalid_field");
  }

  // The clients of other languages give a whole second no fraction either.
  return occurrence.toISOString().replace(".000Z", "Z");
}

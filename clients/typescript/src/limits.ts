/** The limits of every sidecar, whatever its policies. Only the test double checks them. */

import { inspect } from "node:util";
import { InvalidError } from "./errors.js";
import { type AcquireRequest, MAX_DURATION_MS } from "./request.js";

const MAX_KEY_BYTES = 253;
const MAX_KEYS = 64;
const MAX_PERMITS = 64;
const MAX_OCCURRENCE_BYTES = 128;
const MIN_TTL_MS = 100;
export const MAX_KEEP_MS = 400 * 86_400_000;
const MAX_KEEP_WITHOUT_OCCURRENCE_MS = 30 * 86_400_000;

/** Refuses what every sidecar refuses, so that an application's tests find it. */
export function checkRequest(request: AcquireRequest): void {
  request.keys.forEach(checkKey);
  if (request.keys.length > MAX_KEYS) {
    throw invalid(`a lease can have at most ${MAX_KEYS} keys, but got ${request.keys.length}`);
  }

  checkRange("ttlMs", request.ttlMs, MIN_TTL_MS, MAX_DURATION_MS);
  checkRange("maxHoldMs", request.maxHoldMs, MIN_TTL_MS, MAX_DURATION_MS);
  if (request.shared && request.minHoldMs !== undefined) {
    throw invalid("minHoldMs requires an exclusive lease; remove either it or shared");
  }
  if (request.isOnce) {
    checkRun(request);
  }
  if (request.permits !== undefined) {
    checkPermits(request, request.permits);
  }
}

/** Returns the key that the sidecar gives a permit. */
export function permitKey(key: string, permit: number): string {
  return permit === 0 ? key : `${key}~${permit}`;
}

/** Refuses the keys that the sidecar refuses. */
export function checkKey(key: string): void {
  const hasDotSegment = key.split("/").some((segment) => segment === "." || segment === "..");
  if (
    key === "" ||
    Buffer.byteLength(key) > MAX_KEY_BYTES ||
    /\p{Cc}/u.test(key) ||
    hasDotSegment
  ) {
    throw new InvalidError(
      `the key ${inspect(key)} is invalid: a key must have 1 to ${MAX_KEY_BYTES} bytes, ` +
        "no control characters, and no . or .. segment",
      "invalid_key",
    );
  }
}

function checkPermits({ keys, shared }: AcquireRequest, permits: number): void {
  checkRange("permits", permits, 1, MAX_PERMITS);
  if (shared || keys.length > 1) {
    throw invalid("permits requires an exclusive lease on a single key");
  }

  // The gate, for which the sidecar's waiters queue, has a longer key than any permit.
  if (permits > 1) {
    checkKey(`${keys[0]}~q${permits}`);
  }
}

function checkRun({ occurrence, keepMs }: AcquireRequest): void {
  if (occurrence === undefined && keepMs === undefined) {
    throw invalid("keepMs is required if no occurrence is given");
  }
  if (occurrence === "" || Buffer.byteLength(occurrence ?? "") > MAX_OCCURRENCE_BYTES) {
    throw invalid(`occurrence must have 1 to ${MAX_OCCURRENCE_BYTES} bytes, or be omitted`);
  }
  checkRange("keepMs", keepMs, 1, occurrence ? MAX_KEEP_MS : MAX_KEEP_WITHOUT_OCCURRENCE_MS);
}

/** The sidecar would get the value rounded up to a whole number. */
function checkRange(name: string, value: number | undefined, min: number, max: number): void {
  if (value !== undefined && (Math.ceil(value) < min || value > max)) {
    throw invalid(`${name} must be from ${min} to ${max}, but is ${value}`);
  }
}

function invalid(message: string): InvalidError {
  return new InvalidError(message, "invalid_field");
}

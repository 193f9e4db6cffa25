/**
 * Distributed locks through the Pawl sidecar. Start with {@link Client}.
 *
 * @packageDocumentation
 */

/// <reference lib="esnext.disposable" preserve="true" />

export { Client, type OnceResult } from "./client.js";
export {
  HeldError,
  type Holder,
  InvalidError,
  LostError,
  PawlError,
  type PawlErrorOptions,
  UnavailableError,
} from "./errors.js";
export type { Lease, Work } from "./lease.js";
export type {
  ClientOptions,
  LeadOptions,
  LeaseOptions,
  LockOptions,
  ModeOptions,
  OnceOptions,
  PermitOptions,
  TryLockOptions,
} from "./options.js";

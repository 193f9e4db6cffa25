/** Recognizes work that is not complete when it returns. */

import { types } from "node:util";
import { InvalidError } from "./errors.js";

/** Such a result is code that would run without the lock, or never. `once` would mark it. */
export function refuseDeferredWork(result: unknown): void {
  if (types.isGeneratorObject(result)) {
    throw incompleteWork("a generator", "iterate over it");
  }
  // RxJS recognizes its observables by these two. Many other objects have only `subscribe`.
  if (hasMethod(result, "subscribe") && hasMethod(result, "lift")) {
    throw incompleteWork("an observable", "await lastValueFrom(observable)");
  }
}

function incompleteWork(kind: string, remedy: string): InvalidError {
  return new InvalidError(
    `the work must be complete when it returns, but its result is ${kind}; ${remedy} inside the work`,
    "invalid_field",
  );
}

/** The proxy of an RPC client has a function for every name, but none of them is `in` it. */
function hasMethod(value: unknown, name: string): boolean {
  const object = Object(value);
  return name in object && typeof object[name] === "function";
}

/** The probe of the conformance suite. clients/conformance/README.md specifies its protocol. */

import { AsyncLocalStorage } from "node:async_hooks";
import { createInterface } from "node:readline";
import { inspect } from "node:util";
import { Client, HeldError, type Lease, PawlError } from "@pawl/client";
import { MemorySidecar } from "@pawl/client/testing";

interface Command {
  id: number;
  op: string;
  call: number;
  key: string;
  keys?: string[];
  options?: Record<string, unknown>;
  inside?: number;
  encloses?: boolean;
  error?: string | null;
  busyMs?: number;
  callbackMs?: number;
  name: string;
  value: string;
}

/** What later commands need to know about an earlier one. */
interface Call {
  cancellation: AbortController;
  lease?: Lease;
  /** Runs a function in the context of the code under the lease. */
  enter?: ReturnType<typeof AsyncLocalStorage.snapshot>;
  finish?: (error?: string | null) => void;
}

class WorkError extends Error {}

const calls = new Map<number, Call>();
let client: Client;

function send(message: object): void {
  process.stdout.write(`${JSON.stringify(message)}\n`);
}

function required<T>(value: T | undefined): T {
  if (value === undefined) {
    throw new Error("the command refers to something that does not exist");
  }
  return value;
}

/** Records a lease, reports its loss, and returns the fields of its grant. */
function adopt({ id, callbackMs }: Command, call: Call, lease: Lease): object {
  const { signal } = lease;
  const onLoss = async () => {
    if (signal.reason.reason === "released") {
      send({ id, event: "released" });
      return;
    }

    send({ id, event: "lost", reason: signal.reason.reason, atMs: Date.now() });
    if (callbackMs) {
      await new Promise((resolve) => setTimeout(resolve, callbackMs));
    }
  };

  call.lease = lease;
  call.enter = AsyncLocalStorage.snapshot();
  if (signal.aborted) {
    void onLoss();
  } else {
    signal.addEventListener("abort", onLoss);
  }

  const text = inspect(lease, { depth: null, showHidden: true, getters: true });
  const { token, permit } = lease;
  return { token, tokens: Object.fromEntries(lease.tokens), permit, text };
}

function work(command: Command, call: Call, lease: Lease): Promise<void> {
  return new Promise((resolve, reject) => {
    call.finish = (error) => (typeof error === "string" ? reject(new WorkError(error)) : resolve());
    send({ id: command.id, event: "started", ...adopt(command, call, lease) });
  });
}

/** Only the work of `withLock` is warned. It lasts until the driver has released that lease. */
function lockInScope(command: Command, call: Call, options: object): Promise<object> {
  return new Promise((resolve, reject) => {
    const hold = (lease: Lease) => new Promise(() => resolve(adopt(command, call, lease)));
    client.withLock(command.keys ?? command.key, hold, options).catch(reject);
  });
}

/** Returns the fields of the reply, if it has any. */
async function execute(command: Command, call: Call): Promise<unknown> {
  const { op, key, keys = key } = command;
  const { reentrant, ...plainOptions } = command.options ?? {};
  const outer = reentrant ? calls.get(command.inside ?? 0)?.lease : undefined;
  const options = {
    ...plainOptions,
    ...(outer && { reentrant: outer }),
    signal: call.cancellation.signal,
  };
  const target = () => required(calls.get(command.call));
  const lease = () => required(target().lease);

  switch (op) {
    case "client":
      client = new Client(command.options);
      return;
    case "close":
      return client.close();
    case "lock":
    case "tryLock": {
      if (op === "lock" && command.encloses && !reentrant) {
        return lockInScope(command, call, options);
      }
      const granted = await client[op](keys, options);
      return granted && adopt(command, call, granted);
    }
    case "once":
      return { ran: (await client.once(key, (held) => work(command, call, held), options)).ran };
    case "lead":
      return client.lead(key, (held) => work(command, call, held), options);
    case "holder":
      return client.holder(key, command.options);
    case "finish":
      return required(target().finish)(command.error);
    case "cancel":
      return target().cancellation.abort();
    case "release":
      return lease().release();
    case "check":
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, command.busyMs ?? 0);
      return lease().check();
    case "remaining":
      return { ms: lease().remainingMs() };
    case "resources":
      return { count: process.getActiveResourcesInfo().length };
    case "setenv":
      process.env[command.name] = command.value;
      return;
    case "hold":
    case "free":
    case "lose":
      return MemorySidecar.shared()[op](key);
    case "fail":
    case "recover":
      return MemorySidecar.shared()[op]();
    default:
      throw new Error(`there is no command ${op}`);
  }
}

function describe(error: Error): object {
  const workError = [error, error.cause].find((each) => each instanceof WorkError)?.message;
  if (!(error instanceof PawlError)) {
    const kind = error.name === "AbortError" ? "Cancelled" : error.name;
    return { kind: error instanceof WorkError ? "Work" : kind, message: inspect(error), workError };
  }

  // The driver searches this output for lease ids.
  console.error(error);
  return {
    kind: error.name.replace(/Error$/, ""),
    message: error.message,
    code: error.code,
    reason: error.reason,
    retryAfterMs: error.retryAfterMs,
    holder: error instanceof HeldError ? error.holder?.owner : undefined,
    workError,
  };
}

// Node.js would print no level for a warning that is an error.
process.removeAllListeners("warning");
process.on("warning", ({ message }) => console.error(`WARNING: ${message}`));

createInterface({ input: process.stdin }).on("line", (line) => {
  const command: Command = JSON.parse(line);
  const call = { cancellation: new AbortController() };
  calls.set(command.id, call);

  const start = () => execute(command, call);
  const enter = calls.get(command.inside ?? 0)?.enter;

  (enter ? enter(start) : start()).then(
    (ok) => send({ id: command.id, ok: ok ?? {} }),
    (error) => send({ id: command.id, error: describe(error) }),
  );
});

/** Tests what is specific to this language. The conformance suite tests the shared contract. */

import assert from "node:assert/strict";
import { EventEmitter, getEventListeners, once } from "node:events";
import { test } from "node:test";
import { Client, type Lease, LostError } from "@pawl/client";
import { MemorySidecar } from "@pawl/client/testing";
import { lastValueFrom, of } from "rxjs";

function setUp() {
  const sidecar = new MemorySidecar();
  return { sidecar, locks: new Client({ sidecar }) };
}

test("await using releases the key when its block throws", async () => {
  const { locks } = setUp();

  await assert.rejects(async () => {
    await using _lease = await locks.lock("k");
    throw new Error("boom");
  }, /boom/);
  await using lease = await locks.tryLock("k");
  assert.ok(lease);
});

test("await using reports a loss, and keeps the block's own error", async () => {
  const { sidecar, locks } = setUp();
  const boom = new Error("boom");
  const run = async () => {
    await using _lease = await locks.lock("k");
    sidecar.lose("k");
    throw boom;
  };

  const error = await run().catch((thrown) => thrown);
  assert.equal(LostError.find(error)?.reason, "not_owner");
  assert.equal(error.suppressed, boom);
  assert.equal(LostError.find(boom), undefined);
});

test("withLock returns the work's value, or a loss whose cause is the work's error", async () => {
  const { sidecar, locks } = setUp();
  const boom = new Error("boom");
  const fail = () => {
    sidecar.lose("k");
    throw boom;
  };

  assert.equal(await locks.withLock("k", () => 42), 42);
  await assert.rejects(locks.withLock("k", fail, { waitMs: 0 }), {
    name: "LostError",
    cause: boom,
  });
});

test("a cancellation rejects with its reason, also between retries", async () => {
  const { sidecar } = setUp();
  const locks = new Client({ sidecar, retryForMs: Infinity });
  await assert.rejects(locks.lock("k", { signal: AbortSignal.abort("early") }), /^early$/);

  sidecar.fail();
  const signal = AbortSignal.timeout(20);
  await assert.rejects(locks.lock("k", { signal }), { name: "TimeoutError" });
});

test("a long-lived signal collects no listeners", async () => {
  const { sidecar } = setUp();
  const { signal } = new AbortController();

  sidecar.fail();
  const result = new Client({ sidecar, retryForMs: 10_000 }).withLock("k", () => {}, { signal });
  sidecar.recover();
  await result;
  assert.deepEqual(getEventListeners(signal, "abort"), []);
});

test("arguments that only JavaScript can pass are invalid", async () => {
  const { locks } = setUp();

  for (const options of [{ wait: 5 }, { waitMs: "5s" }, { ttlMs: Number.NaN }, 5000, null]) {
    await assert.rejects(locks.lock("k", options as never), { code: "invalid_field" });
  }
  await assert.rejects(locks.lock("k", { permits: Number.NaN }), { code: "invalid_field" });
  for (const key of [42, undefined, "\ud800", ["a", null]]) {
    await assert.rejects(locks.lock(key as never), { code: "invalid_key" });
  }
});

test("durations beyond the range of setTimeout do not overflow", async (t) => {
  const { locks } = setUp();
  const warnings = t.mock.method(process, "emitWarning");
  const yearMs = 365 * 86_400_000;

  await using _lease = await locks.lock("k", { ttlMs: yearMs });
  const waiter = locks.lock("k", { waitMs: yearMs, signal: AbortSignal.timeout(20) });
  await assert.rejects(waiter, { name: "TimeoutError" });
  assert.equal(warnings.mock.callCount(), 0);
});

test("a branch of the work is aborted before another one's failure frees the key", async () => {
  const { sidecar, locks } = setUp();
  let wasHeldAtAbort = false;

  const work = (lease: Lease) => {
    lease.signal.addEventListener("abort", () => {
      assert.throws(() => sidecar.hold("k"), { name: "HeldError" });
      wasHeldAtAbort = true;
    });
    return Promise.all([Promise.reject(new Error("boom")), once(lease.signal, "abort")]);
  };
  await assert.rejects(locks.withLock("k", work), /boom/);
  assert.ok(wasHeldAtAbort);
});

test("a Date names the same occurrence as in other languages", async () => {
  const { locks } = setUp();
  const run = (occurrence: Date | string) => locks.once("k", () => 42, { occurrence });

  assert.deepEqual(await run(new Date("2027-01-31T04:00:00+01:00")), { ran: true, value: 42 });
  assert.deepEqual(await run("2027-01-31T03:00:00Z"), { ran: false });
});

test("a burst is refused for a day, and a run lasts a century", async (t) => {
  const { locks } = setUp();
  let elapsedMs = 0;
  t.mock.method(performance, "now", () => elapsedMs);
  const run = (number: number) => locks.once("k", () => {}, { occurrence: `${number}` });

  for (let number = 0; number < 256; number++) {
    await run(number);
    elapsedMs += 1000;
  }
  elapsedMs = 86_399_000;
  await assert.rejects(run(256), { code: "too_many_occurrences", retryAfterMs: 1000 });

  // After the first of these runs, the mark spans more than 15 minutes.
  elapsedMs = 86_400_000;
  assert.equal((await run(256)).ran, true);
  assert.equal((await run(257)).ran, true);
  for (const ran of [false, true]) {
    elapsedMs += 99 * 365 * 86_400_000;
    assert.equal((await run(256)).ran, ran);
  }
});

test("once does not report success if its work has released the lease", async () => {
  const run = setUp().locks.once("k", (lease) => lease.release(), { keepMs: 1000 });
  await assert.rejects(run, { name: "LostError", reason: "released" });
});

test("once does not mark a generator, whose body has not run", async () => {
  const { locks } = setUp();
  const run = (work: () => unknown) => locks.once("k", work, { keepMs: 60_000 });

  for (const generator of [function* () {}, async function* () {}]) {
    await assert.rejects(run(generator), { name: "InvalidError", message: /generator/ });
  }
  assert.equal((await run(() => {})).ran, true);
});

test("an observable is refused, its key is released, and its job is not marked", async () => {
  const { locks } = setUp();
  const job = { keepMs: 60_000, waitMs: 0 };
  const refusal = { name: "InvalidError", message: /an observable.*lastValueFrom/ };

  for (const work of [(): unknown => of(42), async () => of(42)]) {
    await assert.rejects(locks.withLock("k", work), refusal);
    await assert.rejects(locks.once("k", work, job), refusal);
    await assert.rejects(locks.lead("k", work), refusal);
  }
  assert.equal((await locks.once("k", () => lastValueFrom(of(42)), job)).ran, true);
});

test("a result that only resembles an observable is returned", async () => {
  const { locks } = setUp();
  const subscriber = Object.assign(new EventEmitter(), { subscribe() {} });
  const rpcStub = new Proxy({}, { get: (_, name) => (name === "then" ? undefined : () => {}) });

  for (const result of [subscriber, rpcStub, { subscribe: true, lift: 2 }, null]) {
    assert.equal(await locks.withLock("k", () => result), result);
  }
});

test("lead reports its own loss, but ends with that of another lock", async () => {
  const { sidecar, locks } = setUp();
  const reported: string[] = [];
  const serve = async (lease: Lease) => {
    if (reported.length > 0) {
      return locks.withLock("other", () => sidecar.lose("other"));
    }
    const loss = once(lease.signal, "abort");
    sidecar.lose("k");
    await loss;
  };

  const leader = locks.lead("k", serve, { onError: (error) => reported.push(error.message) });
  await assert.rejects(leader, /the lock on other was lost/);
  assert.match(reported.join("\n"), /^the lock on k was lost.*$/);
});

test("reset loses the leases, and forgets holds, marks and failures", async () => {
  const { sidecar, locks } = setUp();
  const runJob = () => locks.once("job", () => {}, { occurrence: "today" });
  const lease = await locks.lock("k", { minHoldMs: 60_000 });
  await runJob();
  sidecar.hold("held");
  sidecar.fail();

  sidecar.reset();
  await assert.rejects(lease.release(), { name: "LostError" });
  await locks.withLock(["k", "held"], () => {}, { waitMs: 0 });
  assert.equal((await runJob()).ran, true);
});

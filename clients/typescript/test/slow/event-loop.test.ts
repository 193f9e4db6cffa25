/** Tests work that blocks the event loop, and worker threads. */

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { once } from "node:events";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { Worker } from "node:worker_threads";
import { Client, type Lease } from "@pawl/client";
import { block, startSidecar } from "../sidecar.ts";

const TTL_MS = 2000;

for (const url of ["url", "unixUrl"] as const) {
  test(`check reads the renewals that a blocked event loop has missed (${url})`, async (t) => {
    const locks = new Client({ url: (await startSidecar(t))[url] });
    await using lease = await locks.lock("k", { ttlMs: TTL_MS });

    block(1.5 * TTL_MS);
    lease.check();
    assert.ok(lease.remainingMs() > 0);

    // The HTTP parser has seen those bytes too, so the stream continues.
    await setTimeout(TTL_MS);
    lease.check();
  });

  test(`a restart of the sidecar during a block fails no later call (${url})`, async (t) => {
    const sidecar = await startSidecar(t);
    const locks = new Client({ url: sidecar[url] });
    const leaveIdleConnections = () => Promise.all([..."abc"].map((key) => locks.holder(key)));

    await leaveIdleConnections();
    sidecar.restartSync();
    assert.equal(await locks.holder("k"), null);

    await leaveIdleConnections();
    sidecar.restartSync();
    await using lease = await locks.tryLock("k");
    assert.ok(lease);
  });
}

test("with renewByClient, a leader survives a short block, but not a long one", async (t) => {
  const locks = new Client({ url: (await startSidecar(t)).url });
  const onError = (error: Error) => assert.fail(error);
  let remainingMs: number | undefined;

  const work = async (lease: Lease) => {
    block(TTL_MS / 4);
    await setTimeout(TTL_MS);
    lease.check();

    block(1.5 * TTL_MS);
    remainingMs = lease.remainingMs();
  };
  const leader = locks.lead("k", work, { renewByClient: true, ttlMs: TTL_MS, onError });
  await assert.rejects(leader, { name: "LostError", reason: "not_renewed" });
  assert.equal(remainingMs, 0);
});

test("the deadline's timer reads pending renewals before it reports a loss", async (t) => {
  const locks = new Client({ url: (await startSidecar(t)).url });
  await using lease = await locks.lock("k", { ttlMs: TTL_MS });
  const { signal } = lease;

  // After an immediate, the event loop runs its timers before it reads any socket.
  await new Promise((resolve) => setImmediate(() => resolve(block(1.5 * TTL_MS))));
  await setTimeout(50);
  assert.equal(signal.aborted, false);
});

for (const [fault, reason] of [
  ["SIGKILL", "disconnected"],
  ["SIGTERM", "draining"],
  ["SIGSTOP", "deadline"],
] as const) {
  test(`a synchronous loop learns of the sidecar's ${fault}`, async (t) => {
    const sidecar = await startSidecar(t);
    const lease = await new Client({ url: sidecar.url }).lock("k", { ttlMs: 2 * TTL_MS });

    sidecar.signal(fault);
    for (let round = 0; round < 1000 && !lease.signal.aborted; round++) {
      block(10);
    }
    assert.equal(lease.signal.reason?.reason, reason);
    await assert.rejects(lease.release(), { name: "LostError", reason });
  });

  test(`after ${fault}, a listener runs in the context of its own acquire`, async (t) => {
    const sidecar = await startSidecar(t);
    const locks = new Client({ url: sidecar.url });
    const storage = new AsyncLocalStorage<string>();

    // The lease reuses a connection of the earlier request.
    await storage.run("earlier", () => locks.withLock("k", () => {}));
    const lease = await storage.run("own", () => locks.lock("k", { ttlMs: TTL_MS }));
    const context = new Promise((resolve) => {
      lease.signal.addEventListener("abort", () => resolve(storage.getStore()));
    });

    sidecar.signal(fault);
    assert.equal(await context, "own");
    await assert.rejects(lease.release(), { name: "LostError", reason });
  });
}

test("a loss during short synchronous work is reported", async (t) => {
  const sidecar = await startSidecar(t);
  const result = new Client({ url: sidecar.url }).withLock("k", () => {
    // The work seems to take no time, however long the sidecar takes to die.
    const startedAt = performance.now();
    t.mock.method(performance, "now", () => startedAt);
    sidecar.signal("SIGKILL");
    block(500);
  });
  await assert.rejects(result, { name: "LostError", reason: "disconnected" });
});

test("a listener that throws silences no other lease", async (t) => {
  const sidecar = await startSidecar(t);
  const locks = new Client({ url: sidecar.url });
  const errors: unknown[] = [];
  process.setUncaughtExceptionCaptureCallback((error) => errors.push(error));
  t.after(() => process.setUncaughtExceptionCaptureCallback(null));

  for (const key of ["first", "second"]) {
    const lease = await locks.lock(key, { maxHoldMs: 1000 });
    lease.signal.addEventListener("abort", () => assert.fail(key));
    await once(lease.signal, "abort");
    await assert.rejects(lease.release(), { name: "LostError" });
  }
  assert.equal(errors.length, 2);
});

test("a lease ends when the machine has slept past its deadline", async (t) => {
  const locks = new Client({ url: (await startSidecar(t)).url });
  const lease = await locks.lock("k", { ttlMs: 60_000 });

  // Only the wall clock advances during a suspend.
  const wokeAt = Date.now() + 120_000;
  t.mock.method(Date, "now", () => wokeAt);
  assert.throws(() => lease.check(), { name: "LostError", reason: "deadline" });
  await assert.rejects(lease.release(), { name: "LostError" });
});

test("a busy worker thread holds its key until it is terminated", async (t) => {
  const { url } = await startSidecar(t);
  const locks = new Client({ url });
  const worker = new Worker(new URL("busy-worker.ts", import.meta.url), {
    workerData: { url, ttlMs: TTL_MS },
  });
  t.after(() => worker.terminate());

  const [token] = await once(worker, "message");
  assert.equal(await locks.tryLock("k"), null);

  await worker.terminate();
  await using lease = await locks.lock("k", { waitMs: 5000 });
  assert.ok(lease.token > token);
});

test("check leaves the application's limit on stack traces as it was", async (t) => {
  const locks = new Client({ url: (await startSidecar(t)).url });
  const limit = Error.stackTraceLimit;

  await locks.withLock("k", (lease) => lease.check());
  assert.equal(Error.stackTraceLimit, limit);
  assert.ok(limit > 0);
});

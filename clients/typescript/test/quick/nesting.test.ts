/** What the conformance suite cannot show of nested locks: the contexts of real callers. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { Client, HeldError, type Lease } from "@pawl/client";
import { MemorySidecar } from "@pawl/client/testing";

/** Starts each job when its predecessor has ended, and so in that one's context, as fastq does. */
class Queue {
  readonly #jobs: (() => Promise<void>)[] = [];

  push(job: () => Promise<unknown>): Promise<unknown> {
    return new Promise((resolve, reject) => {
      this.#jobs.push(() => job().then(resolve, reject));
      if (this.#jobs.length === 1) {
        void this.#drain();
      }
    });
  }

  async #drain(): Promise<void> {
    for (let job = this.#jobs[0]; job; job = this.#jobs[0]) {
      await job();
      this.#jobs.shift();
    }
  }
}

test("a queue lends no lease to the job of another caller", async () => {
  const locks = new Client({ sidecar: new MemorySidecar() });
  await using unrelated = await locks.lock("unrelated");

  for (const reentrant of [true, undefined, unrelated]) {
    const options: object = { reentrant, waitMs: 0 };
    const queue = new Queue();
    const started = Promise.withResolvers<void>();
    const deposit = () => locks.withLock("k", (lease) => lease.token, options);
    const stranger = started.promise.then(() => queue.push(deposit));

    await locks.withLock("k", async () => {
      started.resolve();
      await queue.push(() => setTimeout(1));
      await assert.rejects(stranger, { name: reentrant === true ? "InvalidError" : "HeldError" });
    });
  }
});

test("an option that is not a lease is refused with the form to use", async () => {
  const locks = new Client({ sidecar: new MemorySidecar() });
  await using lease = await locks.lock("k");
  const refusal = { name: "InvalidError", code: "invalid_field", message: /reentrant: lease/ };

  for (const reentrant of [true, { ...lease }, Promise.resolve(lease)]) {
    const options: object = { reentrant, waitMs: 0 };
    await assert.rejects(locks.lock("k", options), refusal);
    await assert.rejects(locks.withLock("k", assert.ifError, options), refusal);
  }
});

test("concurrent calls run one after the other, inside a lease and outside", async () => {
  const locks = new Client({ sidecar: new MemorySidecar() });
  let steps = "";

  function step(name: string, depth: number, outer?: Lease): Promise<void> {
    const work = async (lease: Lease) => {
      steps += name;
      await (depth > 0 ? step(name, depth - 1, lease) : setTimeout(20));
      steps += name;
    };
    return locks.withLock("k", work, { reentrant: outer, waitMs: 10_000 });
  }

  async function both(outer?: Lease): Promise<void> {
    await Promise.all([step("a", 1, outer), step("b", 1, outer)]);
  }

  await locks.withLock("k", both);
  await both();
  await using lease = await locks.lock("k");
  await both(lease);
  assert.equal(steps, "aaaabbbb".repeat(3));
});

test("work that passes the outer lease instead of its own is warned", async () => {
  const locks = new Client({ sidecar: new MemorySidecar() });
  await using outer = await locks.lock("k");
  const options = { reentrant: outer, waitMs: 1 };

  const warning = once(process, "warning", { signal: AbortSignal.timeout(10_000) });
  const work = () => assert.rejects(locks.lock("k", options), HeldError);
  await locks.withLock("k", work, options);
  assert.match(String(await warning), /which it already holds/);
});

/** What the conformance suite cannot show of nested locks: the contexts of real callers. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { Client } from "@pawl/client";
import { MemorySidecar } from "@pawl/client/testing";

test("concurrent calls run one after the other, inside a lease and outside", async () => {
  const locks = new Client({ sidecar: new MemorySidecar() });
  let steps = "";

  function step(name: string, depth: number): Promise<void> {
    const work = async () => {
      steps += name;
      await (depth > 0 ? step(name, depth - 1) : setTimeout(20));
      steps += name;
    };
    return locks.withLock("k", work, { reentrant: true, waitMs: 10_000 });
  }

  // The second call starts while the first one holds the key, and must not take it for its caller.
  async function both(): Promise<void> {
    const first = step("a", 1);
    await setTimeout(5);
    await Promise.all([first, step("b", 1)]);
  }

  await locks.withLock("k", both);
  await both();
  assert.equal(steps, "aaaabbbb".repeat(2));
});

test("a lease that could enclose nothing refuses the option", async () => {
  const locks = new Client({ sidecar: new MemorySidecar() });
  const options: object = { reentrant: true };

  await assert.rejects(locks.lock("k", options), /only withLock has it/);
  await assert.rejects(locks.tryLock("k", options), /only withLock has it/);
});

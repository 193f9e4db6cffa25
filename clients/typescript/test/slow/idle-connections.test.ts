/** Tests the expiry of idle connections. Each test waits for a minute, so they run together. */

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { Client } from "@pawl/client";
import { startSidecar, waitUntil } from "../sidecar.ts";

describe("the idle timeout", { concurrency: true }, () => {
  for (const address of ["url", "unixUrl"] as const) {
    test(`closes the connections of dropped clients, but no lease (${address})`, async (t) => {
      const sidecar = await startSidecar(t);
      const url = sidecar[address];
      await using lease = await new Client({ url }).lock("held");
      const before = sidecar.countDescriptors();

      for (let round = 0; round < 500; round++) {
        await new Client({ url }).withLock("k", () => {});
      }
      assert.ok(sidecar.countDescriptors() >= before + 500);

      await setTimeout(45_000);
      await waitUntil(
        () => sidecar.countDescriptors() <= before,
        () => `${before} descriptors instead of ${sidecar.countDescriptors()}`,
      );
      lease.check();
    });
  }

  test("does not close a stream that is silent for longer", async (t) => {
    const sidecar = await startSidecar(t, { lease: { ttl: "3m", maxTtl: "3m" } });
    const locks = new Client({ url: sidecar.url });
    // The stream reuses a connection that has been idle.
    await locks.withLock("k", () => {});
    await using lease = await locks.lock("k");

    sidecar.signal("SIGSTOP");
    await setTimeout(70_000);
    sidecar.signal("SIGCONT");

    assert.equal(await locks.tryLock("k"), null);
    lease.check();
  });
});

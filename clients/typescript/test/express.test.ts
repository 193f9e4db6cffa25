/** Tests the example for Express. */

import assert from "node:assert/strict";
import { EventEmitter, once } from "node:events";
import type { AddressInfo } from "node:net";
import { type TestContext, test } from "node:test";
import { Client } from "@pawl/client";
import express from "express";
import { oneRequestPerKey } from "../examples/one-request-per-key.js";
import { startSidecar, waitUntil } from "./sidecar.js";

/** Serves a handler that ends only when the test calls `commit`. */
async function serve(t: TestContext, waitMs?: number) {
  const sidecar = await startSidecar(t);
  const commits = new EventEmitter();
  const started: string[] = [];

  const handler = oneRequestPerKey(
    new Client({ url: sidecar.url, retryForMs: 0 }),
    (request) => `account/${request.params.id}`,
    async (request, response) => {
      started.push(request.url);
      if ("fail" in request.query) {
        throw new Error("boom");
      }
      if (!("silent" in request.query)) {
        response.sendStatus(200);
      }
      await once(commits, "commit");
    },
    waitMs,
  );
  const server = express().set("env", "test").post("/:id", handler).listen(0, "127.0.0.1");
  t.after(() => server.close().closeAllConnections());
  await once(server, "listening");

  const { port } = server.address() as AddressInfo;
  const post = async (path: string, signal?: AbortSignal) =>
    (await fetch(`http://127.0.0.1:${port}${path}`, { method: "POST", signal })).status;
  return { sidecar, started, post, commit: () => commits.emit("commit") };
}

test("the key is held until the handler has committed, after its response", async (t) => {
  const { sidecar, started, post, commit } = await serve(t);
  assert.equal(await post("/1"), 200);

  const second = post("/1");
  await sidecar.waitForWaiters(1);
  assert.equal(await post("/2"), 200);
  assert.deepEqual(started, ["/1", "/2"]);

  commit();
  assert.equal(await second, 200);
  commit();
});

test("a caller that goes away leaves the queue, but its handler keeps the key", async (t) => {
  const { sidecar, started, post, commit } = await serve(t, 60_000);
  const caller = new AbortController();
  const requests = Promise.allSettled([1, 2].map(() => post("/1?silent", caller.signal)));
  await sidecar.waitForWaiters(1);
  await waitUntil(
    () => started.length > 0,
    () => "a handler starts",
  );

  caller.abort();
  await requests;
  await sidecar.waitForWaiters(0);
  assert.equal(await new Client({ url: sidecar.url }).tryLock("account/1"), null);
  assert.equal(started.length, 1);
  commit();
});

test("an error frees the key, a busy key is 409, and an outage is 503", async (t) => {
  const { sidecar, post, commit } = await serve(t, 0);
  assert.equal(await post("/1?fail"), 500);
  assert.equal(await post("/1"), 200);
  assert.equal(await post("/1"), 409);
  commit();

  sidecar.signal("SIGKILL");
  assert.equal(await post("/2"), 503);
});

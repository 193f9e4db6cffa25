/** Tests the example for Express. */

import assert from "node:assert/strict";
import { EventEmitter, once } from "node:events";
import { request as httpRequest } from "node:http";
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
  const bodies: unknown[] = [];

  const handler = oneRequestPerKey(
    new Client({ url: sidecar.url, retryForMs: 0 }),
    (request) => `account/${request.params.id}`,
    async (request, response) => {
      started.push(request.url);
      bodies.push(request.body);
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
  const app = express().set("env", "test");
  const server = app.post("/:id", express.json(), handler).listen(0, "127.0.0.1");
  t.after(() => server.close().closeAllConnections());
  await once(server, "listening");

  const { port } = server.address() as AddressInfo;
  const url = `http://127.0.0.1:${port}`;
  const post = async (path: string, options?: RequestInit) =>
    (await fetch(url + path, { method: "POST", ...options })).status;
  return { sidecar, server, url, started, bodies, post, commit: () => commits.emit("commit") };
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
  const { signal } = caller;
  const requests = Promise.allSettled([1, 2].map(() => post("/1?silent", { signal })));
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

test("a slow upload does not block its key", async (t) => {
  const { server, url, bodies, post, commit } = await serve(t, 1000);
  const slow = httpRequest(`${url}/1`, { method: "POST" });
  const slowResponse = once(slow, "response");
  slow.write("first half, ");
  await once(server, "request");

  const headers = { "Content-Type": "application/json" };
  assert.equal(await post("/1", { headers, body: "[42]" }), 200);
  commit();

  slow.end("second half");
  await slowResponse;
  assert.deepEqual(bodies, [[42], Buffer.from("first half, second half")]);
  commit();
});

test("a body above the limit is 413", async (t) => {
  const { post, commit } = await serve(t);
  assert.equal(await post("/1", { body: "x".repeat(2 ** 20 + 1) }), 413);
  assert.equal(await post("/1", { body: "x".repeat(2 ** 20) }), 200);
  commit();
});

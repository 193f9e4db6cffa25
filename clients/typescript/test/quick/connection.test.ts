/** Tests the use of connections, with responses that only another server would send. */

import assert from "node:assert/strict";
import { subscribe, unsubscribe } from "node:diagnostics_channel";
import { once } from "node:events";
import { Agent, type ClientRequest } from "node:http";
import { type AddressInfo, createServer, type Socket } from "node:net";
import { type TestContext, test } from "node:test";
import { Client } from "@pawl/client";
import { startSidecar, waitUntil } from "../sidecar.ts";

const STATE = JSON.stringify({ held: true, owner: "zoë", fencingToken: 7, holders: [] });
const HOLDER = { owner: "zoë", token: 7 };
const RESPONSE = `HTTP/1.1 200 OK\r\nContent-Length: ${Buffer.byteLength(STATE)}\r\n\r\n${STATE}`;

/** Returns a client whose server calls `respond` for each request, and that server's sockets. */
async function setUp(t: TestContext, respond: (socket: Socket) => void) {
  const sockets: Socket[] = [];
  const server = createServer((socket) => {
    sockets.push(socket);
    socket.on("data", () => respond(socket));
  });
  await once(server.listen(0, "127.0.0.1"), "listening");

  const { port } = server.address() as AddressInfo;
  const locks = new Client({ url: `http://127.0.0.1:${port}` });
  t.after(() => {
    locks.close();
    server.close();
  });
  return { locks, sockets };
}

test("an interim response is skipped", async (t) => {
  const hints = "HTTP/1.1 103 Early Hints\r\n\r\n";
  const { locks } = await setUp(t, (socket) => socket.write(hints + RESPONSE));
  assert.deepEqual(await locks.holder("k"), HOLDER);
});

test("a response without a length ends with its connection", async (t) => {
  const { locks } = await setUp(t, (socket) => socket.end(`HTTP/1.0 200 OK\r\n\r\n${STATE}`));
  assert.deepEqual(await locks.holder("k"), HOLDER);
});

test("a character may span two chunks", async (t) => {
  const { locks } = await setUp(t, (socket) => {
    socket.write("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n");
    for (const byte of Buffer.from(STATE)) {
      socket.write(`1\r\n${String.fromCharCode(byte)}\r\n`, "latin1");
    }
    socket.write("0\r\n\r\n");
  });
  assert.deepEqual(await locks.holder("k"), HOLDER);
});

test("a response that is not HTTP fails at once", async (t) => {
  const { locks } = await setUp(t, (socket) => socket.write("-ERR unknown command\r\n"));
  await assert.rejects(locks.holder("k"), { code: "no_sidecar", message: /not valid HTTP/ });
});

test("a connection is closed after a response that nobody requested", async (t) => {
  const { locks, sockets } = await setUp(t, (socket) => socket.write(RESPONSE + RESPONSE));
  assert.deepEqual(await locks.holder("k"), HOLDER);
  assert.deepEqual(await locks.holder("k"), HOLDER);
  assert.equal(sockets.length, 2);
});

test("a connection is kept where timers are numbers, as in jsdom", async (t) => {
  const { locks, sockets } = await setUp(t, (socket) => socket.write(RESPONSE));
  const { setTimeout } = globalThis;
  t.mock.method(globalThis, "setTimeout", (run: () => void, ms: number) => +setTimeout(run, ms));

  assert.deepEqual(await locks.holder("k"), HOLDER);
  assert.deepEqual(await locks.holder("k"), HOLDER);
  assert.equal(sockets.length, 1);
});

test("the application's default limit of sockets does not apply", async (t) => {
  Object.assign(Agent, { defaultMaxSockets: 1 });
  t.after(() => Object.assign(Agent, { defaultMaxSockets: Infinity }));
  const locks = new Client({ url: (await startSidecar(t)).url });

  await using first = await locks.lock("a");
  await using second = await locks.tryLock("b", { timeoutMs: 5000 });
  assert.ok(first && second);
});

test("a tracer that subscribes to node:http sees no lease id", async (t) => {
  const locks = new Client({ url: (await startSidecar(t)).url });
  const paths = new Set<string>();
  const record = (message: unknown) => {
    paths.add((message as { request: ClientRequest }).request.path);
  };
  for (const name of ["request.created", "request.start", "response.finish"]) {
    subscribe(`http.client.${name}`, record);
    t.after(() => unsubscribe(`http.client.${name}`, record));
  }

  // Only a release with the true id marks the run.
  const run = () => locks.once("k", () => {}, { occurrence: "today" });
  assert.equal((await run()).ran, true);
  assert.equal((await run()).ran, false);
  assert.deepEqual([...paths], ["/v1/once/-/k", "/v1/leases/REDACTED"]);

  const describe = () => `a renewal among ${[...paths]}`;
  const awaitRenewal = () => waitUntil(() => paths.has("/v1/leases/REDACTED/renew"), describe);
  await locks.lead("k", awaitRenewal, { renewByClient: true, ttlMs: 3000 });
  assert.equal(paths.size, 4);
});

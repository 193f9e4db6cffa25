/** Tests the example for Express, with a real sidecar and a real database. */

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { request as httpRequest } from "node:http";
import { type AddressInfo, Socket } from "node:net";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { type TestContext, test } from "node:test";
import { Client } from "@pawl/client";
import express from "express";
import pg from "pg";
import { deposit } from "../../examples/express-route.ts";
import { PACKAGE, startSidecar } from "../sidecar.ts";

const headers = { "Content-Type": "application/json" };

/** Starts a Postgres with `clients/conformance/accounts.sql`, which ends after the test. */
async function startDatabase(t: TestContext) {
  const child = spawn("python3", ["-m", "conformance.accounts"], {
    cwd: join(PACKAGE, ".."),
    stdio: ["pipe", "pipe", "inherit"],
  });
  const exit = once(child, "exit");
  const lines = createInterface({ input: child.stdout })[Symbol.asyncIterator]();
  const { value: connectionString } = await lines.next();
  assert.ok(connectionString, "the database has not started");

  const sockets: Socket[] = [];
  const stream = () => {
    const socket = new Socket();
    sockets.push(socket);
    return socket;
  };
  const pool = new pg.Pool({ connectionString, stream });
  const admin = new pg.Client({ connectionString });
  t.after(async () => {
    await admin.end();
    await pool.end();
    child.stdin.end();
    await exit;
  });
  await admin.connect();

  return {
    pool,
    /** Runs a statement on the test's own connection. */
    run: (statement: string) => admin.query(statement),
    async balance() {
      const { rows } = await admin.query("SELECT balance FROM account WHERE id = 42");
      return Number(rows[0].balance);
    },
    breakPoolConnections() {
      for (const socket of sockets) {
        socket.destroy();
      }
    },
  };
}

async function serve(t: TestContext) {
  const sidecar = await startSidecar(t);
  const database = await startDatabase(t);
  const locks = new Client({ url: sidecar.url, retryForMs: 0 });
  t.mock.method(console, "warn", () => {});

  const app = express().set("env", "test");
  app.post("/accounts/:id/deposits", express.json(), deposit(locks, database.pool));
  const server = app.listen(0, "127.0.0.1");
  t.after(() => server.close().closeAllConnections());
  await once(server, "listening");

  const { port } = server.address() as AddressInfo;
  const urlOf = (id: string) => `http://127.0.0.1:${port}/accounts/${id}/deposits`;
  const post = async (id: string, amount: unknown, signal?: AbortSignal) => {
    const body = JSON.stringify({ amount });
    return (await fetch(urlOf(id), { method: "POST", headers, body, signal })).status;
  };
  return { sidecar, database, locks, server, urlOf, post };
}

test("a write that arrives after the next holder's read is refused", async (t) => {
  const { database, post } = await serve(t);
  await database.run("SELECT delay_write(1), delay_write(2)");

  const former = post("42", 1);
  await database.run("SELECT await_write(1)");
  database.breakPoolConnections();
  assert.equal(await former, 500);

  const next = post("42", 10);
  await database.run("SELECT await_write(2)");

  // The next holder has read 0, so it would overwrite any other balance.
  await database.run("SELECT finish_write(1)");
  assert.equal(await database.balance(), 0);

  await database.run("SELECT finish_write(2)");
  assert.equal(await next, 200);
  assert.equal(await database.balance(), 10);
});

test("a stale token is no success", async (t) => {
  const { database, post } = await serve(t);
  await database.run("SELECT delay_write(1)");
  const refusedWrite = post("42", 1);
  await database.run("SELECT await_write(1)");

  await database.run(`UPDATE account SET fence = ${Number.MAX_SAFE_INTEGER}`);
  await database.run("SELECT finish_write(1)");
  assert.equal(await refusedWrite, 503);

  const refusedRead = post("42", 1);
  assert.equal(await refusedRead, 503);
  assert.equal(await database.balance(), 0);
});

test("a large balance is not rounded", async (t) => {
  const { database, post } = await serve(t);
  await database.run(`UPDATE account SET balance = ${2n ** 53n}`);
  assert.equal(await post("42", 1), 200);

  const { rows } = await database.run("SELECT balance FROM account WHERE id = 42");
  assert.equal(BigInt(rows[0].balance), 2n ** 53n + 1n);
});

test("all spellings of an id wait for one key", async (t) => {
  const { locks, post } = await serve(t);
  await using _rival = await locks.lock("account/42");

  const statuses = await Promise.all(["42", "042", "+42", "43"].map((id) => post(id, 1)));
  assert.deepEqual(statuses, [409, 409, 409, 200]);
});

test("a caller that goes away leaves the queue, but its handler keeps the key", async (t) => {
  const { sidecar, database, locks, post } = await serve(t);
  const withLock = t.mock.method(locks, "withLock");
  await database.run("SELECT delay_write(1)");
  const caller = new AbortController();
  const requests = Promise.allSettled([1, 2].map(() => post("42", 1, caller.signal)));
  await database.run("SELECT await_write(1)");
  await sidecar.waitForWaiters(1);

  caller.abort();
  await requests;
  const firstToEnd = Promise.race(withLock.mock.calls.map((call) => call.result));
  await assert.rejects(firstToEnd, { name: "AbortError" });
  assert.equal(await locks.tryLock("account/42"), null);

  await database.run("SELECT finish_write(1)");
  assert.equal(await post("42", 10), 200);
  assert.equal(await database.balance(), 11);
});

test("a bad request or an outage changes nothing", async (t) => {
  const { sidecar, database, post } = await serve(t);
  for (const amount of [-1, 0, 1.5, "1", 1_000_001, undefined]) {
    assert.equal(await post("42", amount), 400);
  }
  assert.equal(await post("x", 1), 400);
  assert.equal(await post("7", 1), 404);

  sidecar.signal("SIGKILL");
  assert.equal(await post("42", 1), 503);
  assert.equal(await database.balance(), 0);
});

test("a slow upload does not block its key", async (t) => {
  const { server, urlOf, post } = await serve(t);
  const slow = httpRequest(urlOf("42"), { method: "POST", headers });
  const slowResponse = once(slow, "response");
  slow.write('{"amount":');
  await once(server, "request");

  assert.equal(await post("42", 10), 200);

  slow.end("1}");
  const [response] = await slowResponse;
  assert.equal((await response.toArray()).join(""), '{"balance":11}');
});

// Runs and times the cycles of Pawl's TypeScript client and of redlock in one process. It has the
// commands `open`, `cycles`, `connect` and `time` of the Go program next to it. Cycles always have
// fresh keys.
//
// Its argument is the path of the compiled client.

import http from "node:http";
import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";
import Redis from "ioredis";
import Redlock from "redlock";

const { Client } = await import(process.argv[2]);

const KINDS = {
  pawl(address) {
    const locks = new Client({ url: `http://${address}` });
    return (key) => locks.lock(key);
  },
  /** Plain calls with `node:http`, as an application without a client library would make them. */
  bare(address) {
    const { hostname, port } = new URL(`http://${address}`);
    const sidecar = { hostname, port, agent: new http.Agent({ keepAlive: true }) };
    const post = { ...sidecar, method: "POST", headers: { "Content-Type": "application/json" } };

    return async (key) => {
      const grant = await send({ ...post, path: `/v1/locks/-/${key}` }, 200, '{"wait":"30s"}');
      const path = `/v1/leases/${JSON.parse(grant).leaseId}`;
      return { release: () => send({ ...sidecar, method: "DELETE", path }, 204) };
    };
  },
  redlock(address) {
    const redlock = new Redlock([new Redis(`redis://${address}`)]);
    return (key) => redlock.acquire([key], 10_000);
  },
};

/** Resolves to the body of the response, which must have the expected status. */
function send(options, expectedStatus, body) {
  return new Promise((resolve, reject) => {
    const request = http.request(options, (response) => {
      let text = "";
      response.setEncoding("utf8");
      response.on("data", (chunk) => {
        text += chunk;
      });
      response.on("end", () => {
        if (response.statusCode === expectedStatus) {
          resolve(text);
        } else {
          reject(new Error(`the sidecar responded with ${response.statusCode}: ${text}`));
        }
      });
    });
    request.on("error", reject).end(body);
  });
}

/** Each operation of `time` resolves to false if it was refused or skipped. */
const OPERATIONS = {
  lock: (locks, ...keys) => release(locks.lock(keys)),
  try: (locks, key) => release(locks.tryLock(key)),
  shared: (locks, key) => release(locks.lock(key, { shared: true })),
  permit: (locks, key, count) => release(locks.lock(key, { permits: Number(count) })),
  once: async (locks, key, occurrence) => (await locks.once(key, () => {}, { occurrence })).ran,
  lead: (locks, key) => locks.lead(key, () => true),
  inspect: async (locks, key) => (await locks.holder(key)) !== null,
};

async function release(pending) {
  const lease = await pending;
  await lease?.release();
  return lease !== null;
}

let lastKey = 0;

/** Returns the median µs of an acquire, of a release, and of both. */
async function cycles(acquire, count, thinkUs, holdUs) {
  const [acquires, releases, totals] = [[], [], []];

  for (let cycle = 0; cycle < count; cycle++) {
    const key = `fresh/${process.pid}/${++lastKey}`;
    await pause(thinkUs);

    let start = performance.now();
    const lock = await acquire(key);
    const acquired = performance.now() - start;
    await pause(holdUs);

    start = performance.now();
    await lock.release();
    const released = performance.now() - start;

    acquires.push(acquired);
    releases.push(released);
    totals.push(acquired + released);
  }

  return [acquires, releases, totals].map((times) => 1000 * median(times));
}

async function pause(micros) {
  if (micros > 0) {
    await setTimeout(micros / 1000);
  }
}

function median(values) {
  return values.toSorted((a, b) => a - b)[Math.floor(values.length / 2)];
}

const clients = new Map();
let connected;
for await (const line of createInterface({ input: process.stdin })) {
  const [command, name, ...words] = line.split(" ");
  if (command === "open") {
    clients.set(name, KINDS[words[0]](words[1]));
    console.log("done");
  } else if (command === "connect") {
    connected = new Client({ url: `http://${words[0]}` });
    console.log("done");
  } else if (command === "time") {
    const start = performance.now();
    const hasSucceeded = await OPERATIONS[name](connected, ...words);
    console.log(`done ${1000 * (performance.now() - start)} ${Number(hasSucceeded)}`);
  } else {
    console.log("done", ...(await cycles(clients.get(name), ...words.map(Number))));
  }
}
process.exit(0);

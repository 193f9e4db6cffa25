/** A worker thread that never yields. It reports its token after holding a key beyond the ttl. */

import { parentPort, workerData } from "node:worker_threads";
import { Client } from "@pawl/client";

const { url, ttlMs } = workerData;
const lease = await new Client({ url }).lock("k", { ttlMs });
const cell = new Int32Array(new SharedArrayBuffer(4));

Atomics.wait(cell, 0, 0, 1.5 * ttlMs);
lease.check();
parentPort?.postMessage(lease.token);
Atomics.wait(cell, 0, 0);

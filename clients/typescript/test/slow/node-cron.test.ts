import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { type TestContext, test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { Client, UnavailableError } from "@pawl/client";
import { PawlCoordinator } from "@pawl/client/node-cron";
import { MemorySidecar } from "@pawl/client/testing";
import cron from "node-cron";
import { startSidecar, temporaryDirectory, waitUntil } from "../sidecar.ts";

const REPLICA = fileURLToPath(new URL("cron-replica.ts", import.meta.url));
const BACKGROUND_TASK = fileURLToPath(new URL("background-task.ts", import.meta.url));
const ENDING_TASK = fileURLToPath(new URL("ending-task.ts", import.meta.url));
const DATE = new Date("2027-01-31T03:00:00Z");
const RUN = `backup:${DATE.toISOString()}`;

interface Report {
  slot: number;
  outcome: string;
  token?: number;
  /** How far the replica's clock seemed to be ahead of the test's. */
  skewMs: number;
}

function setUp() {
  const sidecar = new MemorySidecar();
  const create = () => new PawlCoordinator(new Client({ sidecar }));
  return { sidecar, first: create(), second: create() };
}

/** Returns the process and the socket of a new Redis, and a policy's backend for it. */
function startRedis(t: TestContext, settings: object = {}) {
  const socket = join(temporaryDirectory(t), "redis.sock");
  const redis = spawn("redis-server", ["--port", "0", "--unixsocket", socket, "--save", ""]);
  t.after(() => redis.kill("SIGKILL"));
  return { redis, socket, backend: { redis: { url: `unix://${socket}`, ...settings } } };
}

test("replicas whose clocks differ by 3 s run each scheduled time once", async (t) => {
  const { url } = await startSidecar(t);
  const reports: Report[] = [];

  // The first two replicas race for each run, and the others come after it has ended.
  const replicas = ["+1", "+1", "+0", "-2"].map((offset) => {
    const command = ["-m", "--exclude-monotonic", "-f", offset, process.execPath, REPLICA];
    const env = { PATH: process.env.PATH, PAWL_URL: url };
    const child = spawn("faketime", command, { env, stdio: ["pipe", "pipe", "inherit"] });
    t.after(() => child.stdin.end());

    createInterface({ input: child.stdout }).on("line", (line) => {
      const report = JSON.parse(line);
      reports.push({ ...report, skewMs: report.clock - Date.now() });
    });
    return child;
  });

  const groupBySlot = () =>
    [...new Set(reports.map(({ slot }) => slot))].map((slot) =>
      reports.filter((report) => report.slot === slot),
    );
  const findComplete = () => groupBySlot().filter((group) => group.length === replicas.length);
  await waitUntil(
    () => findComplete().length >= 5,
    () => `all replicas reach five scheduled times: ${JSON.stringify(reports)}`,
  );

  const runs = reports.filter(({ outcome }) => outcome === "ran").map(({ slot }) => slot);
  assert.deepEqual(runs, [...new Set(runs)]);
  for (const group of findComplete()) {
    const outcomes = group.map(({ outcome }) => outcome).sort();
    assert.deepEqual(outcomes, ["not-elected", "not-elected", "not-elected", "ran"]);
    assert.ok(group.some(({ token }) => token));
  }

  const skews = reports.map(({ skewMs }) => skewMs);
  assert.ok(Math.max(...skews) - Math.min(...skews) > 2500, "the clocks do not differ");

  // This comes last, because the run of a replica that exits is repeated by another one.
  for (const child of replicas) {
    child.stdin.end();
    await once(child, "close");
  }
});

test("a waiting replica takes over from a runner that has lost its lease", async () => {
  const { sidecar, first, second } = setUp();
  assert.equal(await first.shouldRun(RUN, 0), true);
  assert.equal(await second.shouldRun(RUN, 0), false);

  const takeOver = second.shouldRun(RUN, 10_000);
  sidecar.lose("cron/backup");
  assert.equal(await takeOver, true);
  assert.ok(first.leaseOf({ date: DATE, task: { name: "backup" } }).signal.aborted);

  await assert.rejects(first.onComplete(RUN), { name: "LostError" });
  await second.onComplete(RUN);
  assert.equal(await first.shouldRun(RUN, 0), false);
});

test("a process does not start a run again while its lost task still runs", async () => {
  const { sidecar, first } = setUp();
  assert.equal(await first.shouldRun(RUN, 0), true);

  sidecar.lose("cron/backup");
  assert.equal(await first.shouldRun(RUN, 0), false);
  await assert.rejects(first.onComplete(RUN), { name: "LostError" });
});

test("execute() has no lease, and the key that its error names excludes a run", async (t) => {
  const client = new Client({ sidecar: new MemorySidecar() });
  const runCoordinator = new PawlCoordinator(client);
  const options = { name: "backup", distributed: true, runCoordinator };
  const task = cron.createTask("0 3 * * *", (context) => runCoordinator.leaseOf(context), options);
  t.after(() => task.destroy());

  const message = /execute\(\) bypasses the lock.*withLock\("cron\/backup"/;
  await assert.rejects(task.execute(), { code: "not_held", message });
  assert.equal(await client.withLock("cron/backup", () => runCoordinator.shouldRun(RUN, 0)), false);
});

test("a run keeps its lease for as long as it takes", async (t) => {
  const { first, second } = setUp();
  assert.equal(await first.shouldRun(RUN, 0), true);

  const nextDay = performance.now() + 86_400_000;
  t.mock.method(performance, "now", () => nextDay);
  assert.equal(await second.shouldRun(RUN, 0), false);
  await first.onComplete(RUN);
});

/** Schedules a background task for every second. Returns the process ids of its runs so far. */
function scheduleInBackground(t: TestContext, runCoordinator: PawlCoordinator): () => number[] {
  const pidFile = join(temporaryDirectory(t), "pids");
  writeFileSync(pidFile, "");
  process.env.PID_FILE = pidFile;

  const options = { name: "backup", distributed: true, noOverlap: true, startTimeout: 30_000 };
  cron.schedule("* * * * * *", BACKGROUND_TASK, { ...options, runCoordinator });
  return () => readFileSync(pidFile, "utf8").split("\n").filter(Boolean).map(Number);
}

for (const signal of ["SIGKILL", "SIGTERM"]) {
  test(`a background task's run ends unmarked when its process gets ${signal}`, async (t) => {
    const client = new Client({ sidecar: new MemorySidecar() });
    const calls = t.mock.method(client, "once").mock;
    const findPids = scheduleInBackground(t, new PawlCoordinator(client));

    const pid = await waitUntil(
      () => findPids()[0],
      () => "the task has started",
    );
    const occurrence = calls.calls[0]?.arguments[2]?.occurrence;
    const repeat = (waitMs: number) => client.once("cron/backup", () => {}, { occurrence, waitMs });
    await assert.rejects(repeat(0), { name: "HeldError" }).finally(() => process.kill(pid, signal));

    assert.equal((await repeat(10_000)).ran, true);
  });
}

for (const outcome of ["finished", "failed"] as const) {
  test(`a background task's last run is marked when it has ${outcome}`, async (t) => {
    const client = new Client({ sidecar: new MemorySidecar() });
    const runCoordinator = new PawlCoordinator(client);
    process.env.OUTCOME = outcome;

    const options = { name: "backup", distributed: true, maxExecutions: 1, startTimeout: 30_000 };
    const task = cron.schedule("* * * * * *", ENDING_TASK, { ...options, runCoordinator });
    t.after(() => task.destroy());
    const occurrence = await new Promise<Date>((resolve) =>
      task.once(`execution:${outcome}`, ({ date }) => resolve(date)),
    );

    const { ran } = await client.once("cron/backup", () => {}, { occurrence, waitMs: 10_000 });
    assert.equal(ran, false);
  });
}

test("a background task that has given up its wait leaves the queue", async (t) => {
  const sidecar = new MemorySidecar();
  const client = new Client({ sidecar });
  const calls = t.mock.method(client, "once").mock;
  sidecar.hold("cron/backup");
  scheduleInBackground(t, new PawlCoordinator(client));
  const task = [...cron.getTasks().values()].at(-1);
  assert.ok(task);
  t.after(() => task.destroy());

  // The task's process waits for only 5 s, whatever its `distributedLease`.
  await new Promise((resolve) => task.once("execution:skipped", resolve));
  await assert.rejects(async () => calls.calls[0]?.result, { name: "AbortError" });
});

test("a run that never completes ends unmarked at the policy's limit", async (t) => {
  const { url } = await startSidecar(t, { lease: { ttl: "1s", maxHold: "1s" } });
  const client = new Client({ url });
  const calls = t.mock.method(client, "once").mock;

  assert.equal(await new PawlCoordinator(client).shouldRun(RUN, 0), true);
  await assert.rejects(async () => calls.calls.at(-1)?.result, { name: "LostError" });

  const other = new PawlCoordinator(new Client({ url }));
  assert.equal(await other.shouldRun(RUN, 10_000), true);
  await other.onComplete(RUN);
});

test("an outage is an error, and not another replica's run", async () => {
  const { sidecar, first } = setUp();
  sidecar.fail();
  await assert.rejects(first.shouldRun(RUN, 0), { name: "UnavailableError" });
});

test("a run waits out the recovery pause of a Redis that has lost its data", async (t) => {
  const { socket, backend } = startRedis(t);
  const { url } = await startSidecar(t, { backend, lease: { ttl: "5s", maxTtl: "5s" } });
  const client = new Client({ url, retryForMs: 500 });

  execFileSync("redis-cli", ["-s", socket, "flushall"]);
  await assert.rejects(client.lock("k", { waitMs: 100 }), { code: "backend_recovering" });

  const coordinator = new PawlCoordinator(client);
  assert.equal(await coordinator.shouldRun(RUN, 100), true);
  await coordinator.onComplete(RUN);
});

/** Returns a coordinator whose calls all end in a recovery pause, and those calls. */
function setUpPause(t: TestContext, retryAfterMs: number, signal?: AbortSignal) {
  const client = new Client({ sidecar: new MemorySidecar() });
  const pause = new UnavailableError("paused", "backend_recovering", { retryAfterMs });
  const calls = t.mock.method(client, "once", () => Promise.reject(pause)).mock;
  return { coordinator: new PawlCoordinator(client, { signal }), calls, pause };
}

test("a run tries only once more after a pause, with its whole wait", async (t) => {
  const { coordinator, calls, pause } = setUpPause(t, 50);
  await assert.rejects(coordinator.shouldRun(RUN, 30_000), pause);

  const waits = calls.calls.map((call) => call.arguments[2]?.waitMs);
  assert.deepEqual(waits, [30_000, 30_000]);
});

test("only the newest tick of each task waits out a pause, until the signal", async (t) => {
  const shutdown = new AbortController();
  const { coordinator, calls, pause } = setUpPause(t, 600_000, shutdown.signal);
  const tick = (name: string, second: number) =>
    coordinator.shouldRun(`${name}:${new Date(+DATE + 1000 * second).toISOString()}`, 0);

  // The next tick comes during the wait of the first one, and during the pause of the second.
  const [other, first, second] = [tick("other", 0), tick("poll", 0), tick("poll", 1)];
  await assert.rejects(first, pause);
  await setTimeout(20);
  const third = tick("poll", 2);
  await assert.rejects(second, pause);

  shutdown.abort();
  await Promise.all([other, third].map((run) => assert.rejects(run, { name: "AbortError" })));
  assert.equal(calls.callCount(), 4);
});

for (const [limit, spec, options, ttlMs] of [
  ["nothing", {}, {}, 60_000],
  ["maxTtl", { lease: { maxTtl: "28s" } }, {}, 28_000],
  ["a very short maxTtl", { lease: { ttl: "1s", maxTtl: "4s" } }, {}, 4000],
  ["maxTtl, with a lower maxHold too", { lease: { maxTtl: "28s", maxHold: "5m" } }, {}, 28_000],
  ["maxHoldMs", {}, { maxHoldMs: 20_000 }, 20_000],
  ["ttlMs", {}, { ttlMs: 7000 }, 7000],
] as const) {
  test(`the ttl of a run is limited by ${limit}`, async (t) => {
    const { url } = await startSidecar(t, spec);
    const coordinator = new PawlCoordinator(new Client({ url }), options);

    await coordinator.shouldRun(RUN, 0);
    const remainingMs = coordinator.leaseOf({ date: DATE, task: { name: "backup" } }).remainingMs();
    await coordinator.onComplete(RUN);
    assert.ok(ttlMs - 2000 < remainingMs && remainingMs <= ttlMs, `${remainingMs} ms remain`);
  });
}

test("a task of every second is never refused", async () => {
  const { first } = setUp();

  for (let second = 0; second < 300; second++) {
    const run = `poll:${new Date(+DATE + 1000 * second).toISOString()}`;
    assert.equal(await first.shouldRun(run, 0), true);
    await first.onComplete(run);
  }
});

test("a run counts as done for 400 days, or for the user's keepMs", async (t) => {
  const locks = new Client({ sidecar: new MemorySidecar() });
  const calls = t.mock.method(locks, "once");

  for (const options of [{}, { keepMs: undefined }, { keepMs: 5000 }]) {
    const coordinator = new PawlCoordinator(locks, options);
    await coordinator.shouldRun(RUN, 0);
    await coordinator.onComplete(RUN);
  }
  const keeps = calls.mock.calls.map((call) => call.arguments[2]?.keepMs);
  assert.deepEqual(keeps, [400 * 86_400_000, 400 * 86_400_000, 5000]);
});

test("a ttl that the user has set is not lowered", async (t) => {
  const client = new Client({ url: (await startSidecar(t)).url });
  const run = new PawlCoordinator(client, { ttlMs: 120_000 }).shouldRun(RUN, 0);
  await assert.rejects(run, { name: "InvalidError", field: "ttl", maxMs: 60_000 });
});

test("a run survives a Redis that is frozen for 12 s", async (t) => {
  const { redis, backend } = startRedis(t, { recoveryPause: "Disabled" });
  const replica = async () => {
    const { url } = await startSidecar(t, { backend });
    return new PawlCoordinator(new Client({ url }));
  };
  const [first, second] = [await replica(), await replica()];
  assert.equal(await first.shouldRun(RUN, 0), true);

  redis.kill("SIGSTOP");
  await setTimeout(12_000);
  redis.kill("SIGCONT");

  assert.equal(await second.shouldRun(RUN, 1000), false);
  await first.onComplete(RUN);
});

test("the signal ends a wait, but a run that completes is still marked", async () => {
  const shutdown = new AbortController();
  const client = new Client({ sidecar: new MemorySidecar() });
  const coordinator = new PawlCoordinator(client, { signal: shutdown.signal });
  assert.equal(await coordinator.shouldRun(RUN, 0), true);
  const waiter = coordinator.shouldRun(RUN, 60_000);

  shutdown.abort();
  await assert.rejects(waiter, { name: "AbortError" });
  await coordinator.onComplete(RUN);
  assert.equal(await new PawlCoordinator(client).shouldRun(RUN, 0), false);
});

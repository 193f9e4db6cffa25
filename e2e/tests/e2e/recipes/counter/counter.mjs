// Counts with 8 tasks that need the lock for each step. Each line on standard input begins a round of 200 steps.
import { createInterface } from "node:readline";
import { setImmediate as turn } from "node:timers/promises";
import { withLock } from "./pawl.mjs";

let count = 0;

async function work() {
  for (let step = 0; step < 25; step++) {
    await withLock("counter", { wait: "30s" }, async () => {
      const seen = count;
      await turn();
      count = seen + 1;
    });
  }
}

for await (const _ of createInterface({ input: process.stdin })) {
  await Promise.all(Array.from({ length: 8 }, work));
  console.log(count);
}

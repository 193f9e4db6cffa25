/** A replica that schedules a task for every second, and prints a JSON line for each event. */

import { setTimeout } from "node:timers/promises";
import { Client } from "@pawl/client";
import { PawlCoordinator } from "@pawl/client/node-cron";
import cron, { type TaskContext } from "node-cron";

const coordinator = new PawlCoordinator(new Client());
cron.setRunCoordinator(coordinator);

function report({ date }: TaskContext, outcome: string | undefined, token?: number): void {
  console.log(JSON.stringify({ slot: date.getTime(), outcome, token, clock: Date.now() }));
}

async function tick(context: TaskContext): Promise<void> {
  report(context, "ran", coordinator.leaseOf(context).token);
  await setTimeout(50);
}

const task = cron.schedule("* * * * * *", tick, { name: "jobs:tick", distributed: true });
task.on("execution:skipped", (context) => report(context, context.reason));
task.on("execution:failed", (context) => report(context, "failed"));

// faketime runs this process as its child, so a signal from the test would not reach it.
process.stdin.on("end", () => process.exit()).resume();

/**
 * Finds the runs of node-cron's background tasks whose end node-cron will never report.
 *
 * Such a task has a process of its own, which may die, or give up its wait for the coordinator.
 * node-cron also kills it after the task's last run, often before it has completed that run. The
 * coordinator is told none of this, so this module reads the messages of those processes. If their
 * format changes, a dead run keeps its key, but no live run loses it.
 */

import type { ChildProcess } from "node:child_process";
import { subscribe } from "node:diagnostics_channel";

const DAEMON = /[\\/]daemon\.c?js$/;

interface DaemonMessage {
  type?: string;
  key?: string;
  event?: string;
  context?: { date?: string; execution?: { reason?: string } };
}

/** The runs that node-cron is about to pass to a coordinator, by their keys. */
const announced = new Map<string, AbortSignal>();
let isWatching = false;

/** Starts watching the processes that node-cron forks from now on. */
export function watchBackgroundRuns(): void {
  if (isWatching) {
    return;
  }

  isWatching = true;
  subscribe("child_process", (message) => {
    // The arguments are not known yet. A listener would take the early messages of another program.
    const child = (message as { process: ChildProcess }).process;
    child.once("spawn", () => {
      if (child.connected && DAEMON.test(child.spawnargs.at(-1) ?? "")) {
        watchDaemon(child);
      }
    });
  });
}

/**
 * Returns a signal that is aborted when this run has ended without `onComplete`, or `undefined` if
 * its task runs in this process.
 */
export function takeBackgroundRun(key: string): AbortSignal | undefined {
  const signal = announced.get(key);
  announced.delete(key);
  return signal;
}

function watchDaemon(child: ChildProcess): void {
  const runs = new Map<string, AbortController>();
  /** The runs whose task has returned or thrown, but which the process has not completed yet. */
  const ended = new Set<string>();
  const findRuns = (date?: string) => runs.keys().filter((key) => key.endsWith(`:${date}`));
  const forget = (key: string) => {
    runs.delete(key);
    ended.delete(key);
    announced.delete(key);
  };
  const abandon = (key: string) => {
    runs.get(key)?.abort();
    forget(key);
  };

  // node-cron's own listener calls the coordinator, so this one has to come first.
  child.prependListener("message", ({ type, key = "", event, context }: DaemonMessage) => {
    if (type === "coordinator:shouldRun") {
      const run = new AbortController();
      runs.set(key, run);
      announced.set(key, run.signal);
    } else if (type === "coordinator:complete") {
      forget(key);
    } else if (event === "execution:skipped") {
      findRuns(context?.date).forEach(abandon);
    } else if (event === "execution:finished" || event === "execution:failed") {
      // A manual `execute()` has the current time as its date, which may be that of a run.
      if (context?.execution?.reason === "scheduled") {
        for (const runKey of findRuns(context.date)) {
          ended.add(runKey);
        }
      }
    }
  });

  // Unlike `exit`, this event comes after the last message.
  child.once("close", () => {
    // With the missing message, node-cron calls `onComplete` and logs its error as usual.
    for (const key of ended) {
      child.emit("message", { type: "coordinator:complete", key });
    }
    runs.keys().forEach(abandon);
  });
}

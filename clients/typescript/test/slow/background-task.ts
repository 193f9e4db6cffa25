/** A background task of node-cron, which writes its process id to a file and never ends. */

import { appendFileSync } from "node:fs";

export function task(): Promise<never> {
  appendFileSync(String(process.env.PID_FILE), `${process.pid}\n`);
  return new Promise(() => {});
}

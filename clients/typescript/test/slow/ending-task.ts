/**
 * A background task of node-cron, which returns, or throws if `OUTCOME` is `failed`.
 *
 * node-cron kills the process of a stopped task when its run ends, which races with the message for
 * the coordinator. This process always loses that race.
 */

const send = process.send?.bind(process);
process.send = (message: { type?: string }) =>
  message.type === "coordinator:complete" || Boolean(send?.(message));

export function task(): void {
  if (process.env.OUTCOME === "failed") {
    throw new Error("the backup failed");
  }
}

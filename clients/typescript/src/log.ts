import { debuglog } from "node:util";

/** Writes to standard error if `NODE_DEBUG` contains `pawl`. Never pass it a lease id. */
export const debug: (format: string, ...values: unknown[]) => void = debuglog("pawl");

// Generates the idempotency keys of messages that have none, and keeps those of different tasks apart.

import { toBytes } from "./bytes.js";

export const IDEMPOTENCY_KEY_BYTES_MAX = 200;

/**
 * Returns a UUID of version 7. It begins with the time, so the broker stores new keys side by side, and a send takes no
 * longer when it remembers millions of them.
 */
export function newIdempotencyKey(): string {
  const time = Math.max(0, Math.floor(Date.now())).toString(16).padStart(12, "0");
  return `${time.slice(0, 8)}-${time.slice(8, 12)}-7${crypto.randomUUID().slice(15)}`;
}

/** Returns the key of `option` as the broker gets it. A task's name is appended, because tasks share a topic. */
export function storedKey(key: string, task: string | undefined, option = "idempotencyKey"): string {
  if (task === undefined) return key;
  const bytesMax = IDEMPOTENCY_KEY_BYTES_MAX - toBytes(`@${task}`).length;
  if (typeof key === "string" && key !== "" && toBytes(key).length <= bytesMax) return `${key}@${task}`;
  throw new RangeError(
    `the ${option} of the task ${task} must be text of 1 to ${bytesMax} bytes, not ${JSON.stringify(key)}`,
  );
}

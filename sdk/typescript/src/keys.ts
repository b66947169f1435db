// Generates the idempotency keys of messages that have none, and keeps those of different tasks apart.

import { byteLength } from "./bytes.js";

export const IDEMPOTENCY_KEY_BYTES_MAX = 200;

/** The start of the last key. Formatting the time costs more than the random rest. */
let prefix = { ms: NaN, text: "" };

/**
 * Returns a UUID of version 7. It begins with the time, so the broker stores new keys side by side, and a send takes no
 * longer when it remembers millions of them.
 */
export function newIdempotencyKey(): string {
  const ms = Date.now();
  if (ms !== prefix.ms) {
    const time = Math.max(0, Math.floor(ms)).toString(16).padStart(12, "0");
    prefix = { ms, text: `${time.slice(0, 8)}-${time.slice(8, 12)}-7` };
  }
  return prefix.text + crypto.randomUUID().slice(15);
}

/** Returns the key of `option` as the broker gets it. A task's name is appended, because tasks share a topic. */
export function storedKey(key: string, task: string | undefined, option = "idempotencyKey"): string {
  if (task === undefined) return key;
  const bytesMax = IDEMPOTENCY_KEY_BYTES_MAX - "@".length - byteLength(task);
  if (typeof key === "string" && key !== "" && byteLength(key) <= bytesMax) return `${key}@${task}`;
  throw new RangeError(
    `the ${option} of the task ${task} must be text of 1 to ${bytesMax} bytes, not ${JSON.stringify(key)}`,
  );
}

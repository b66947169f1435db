// Checks the options with which several sends lead to one run: a coalesce key, and a debounce.

import { toBytes } from "./bytes.js";
import { type Duration, toMs } from "./duration.js";

export const COALESCE_KEY_HEADER = "mp-coalesce-key";
export const DEBOUNCE_MAX_HEADER = "mp-debounce-max-ms";

const KEY_BYTES_MAX = 200;
const DEBOUNCE_MS_MAX = 30 * 86_400_000;
const DEFAULT_MAX_FACTOR = 10;

export interface CoalesceOptions {
  /** Jobs with this key merge while they wait, and run one at a time. A run follows each send. 1 to 200 bytes. */
  coalesceKey?: string | undefined;
  /** Instead, replaces the message with this `coalesceKey` that is not due yet, and is due after this quiet time. */
  debounce?: Duration | undefined;
  /** The longest wait after the first of the sends that replace each other. Default: ten times `debounce`. */
  debounceMax?: Duration | undefined;
}

/** These options as fields of the HTTP API. */
export interface CoalesceFields {
  coalesce_key?: string;
  debounce_ms?: number;
  debounce_max_ms?: number;
}

export function coalesceFields(
  options: CoalesceOptions & { unique?: unknown; delay?: unknown; at?: unknown },
): CoalesceFields {
  const { coalesceKey: key, debounce, debounceMax } = options;
  if (debounce === undefined && debounceMax !== undefined) throw new TypeError("debounceMax needs debounce");
  if (key === undefined) {
    if (debounce !== undefined) throw new TypeError("debounce needs a coalesceKey");
    return {};
  }
  if (typeof key !== "string" || key === "" || !key.isWellFormed() || toBytes(key).length > KEY_BYTES_MAX) {
    throw new RangeError(`coalesceKey must be text of 1 to ${KEY_BYTES_MAX} bytes, not ${JSON.stringify(key)}`);
  }
  if (options.unique) throw new TypeError("give either unique or coalesceKey, not both");
  if (debounce === undefined) return { coalesce_key: key };
  if (options.delay !== undefined || options.at !== undefined) {
    throw new TypeError("debounce sets the due time, so it cannot be combined with delay or at");
  }
  const quietMs = toMs("debounce", debounce);
  const defaultMs = Math.min(DEFAULT_MAX_FACTOR * quietMs, DEBOUNCE_MS_MAX);
  const longestMs = debounceMax === undefined ? defaultMs : toMs("debounceMax", debounceMax);
  if (quietMs < 1 || longestMs < quietMs || longestMs > DEBOUNCE_MS_MAX) {
    throw new RangeError("debounce must be from 1 ms to 30 days, and debounceMax from debounce to 30 days");
  }
  return { coalesce_key: key, debounce_ms: quietMs, debounce_max_ms: longestMs };
}

/** Returns the headers into which the broker turns these fields. `debounce_ms` becomes the message's delay. */
export function coalesceHeaders({ coalesce_key, debounce_max_ms }: CoalesceFields): [string, string][] {
  const headers: [string, string][] = coalesce_key === undefined ? [] : [[COALESCE_KEY_HEADER, coalesce_key]];
  if (debounce_max_ms !== undefined) headers.push([DEBOUNCE_MAX_HEADER, String(debounce_max_ms)]);
  return headers;
}

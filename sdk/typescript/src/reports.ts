// The texts that travel with a settlement: a result, progress or a stack trace.
//
// None of them is worth a job. One that does not fit, or that a broker or a proxy refuses, is left out.

import { toBytes, toText } from "./bytes.js";
import { checkArrival, type DataCodec } from "./codec.js";
import { propertyOf } from "./errors.js";
import { difference } from "./fidelity.js";
import type { Parse } from "./integers.js";

export interface ResultFields {
  result?: unknown;
  result_error?: string;
}

const RESULT_BYTES_MAX = 64 << 10;
const PROGRESS_BYTES_MAX = 1024;
const STACK_BYTES_MAX = 16 << 10;
const CAUSES_MAX = 8;
/** A deeper value could exhaust the stack of whoever copies or reads it. */
const DEPTH_MAX = 64;
const NAMES = ["result", "result_error", "progress", "stack"];

export const REFUSED_RESULT = "a proxy or the broker refused the request with this result";

/** Returns a task's result as plain JSON. Rejects if it would not arrive through `parse`, the parser of reports. */
export async function toResult(codec: DataCodec<unknown>, value: unknown, parse: Parse): Promise<unknown> {
  const json = toText(codec.encode(value));
  const plain = parseWithin(json, RESULT_BYTES_MAX);
  await checkArrival(codec, value, JSON.stringify(parse(json)), { isStrict: true });
  return plain;
}

/** Returns progress as plain JSON. Throws if it would not arrive. */
export function toProgress(value: unknown, parse: Parse = JSON.parse): unknown {
  const json = JSON.stringify(value ?? null);
  const plain = parseWithin(json, PROGRESS_BYTES_MAX);
  const found = difference(plain, parse(json));
  if (found) throw new TypeError(found.message);
  return plain;
}

/** Returns the stacks of an error and its causes. Other properties are left out, because they may hold secrets. */
export function stackOf(thrown: unknown): string | undefined {
  const stacks: string[] = [];
  const pending = [thrown];
  for (let count = 0; pending.length > 0 && count <= CAUSES_MAX; count++) {
    const error = pending.shift();
    const [stack, cause, errors] = ["stack", "cause", "errors"].map((name) => propertyOf(error, name));
    if (typeof stack === "string") stacks.push(stack);
    if (Array.isArray(errors)) pending.push(...(errors as unknown[]).slice(0, CAUSES_MAX));
    if (cause !== undefined) pending.push(cause);
  }
  const text = stacks.join("\ncaused by ");
  // The broker shortens it exactly, and also keeps both ends.
  const half = STACK_BYTES_MAX / 2;
  const short = text.length > STACK_BYTES_MAX ? `${text.slice(0, half)}\n[...]\n${text.slice(-half)}` : text;
  return short.toWellFormed() || undefined;
}

export function hasReports(item: object): boolean {
  return NAMES.some((name) => name in item);
}

export function withoutReports<T extends object>(item: T): T {
  return Object.fromEntries(Object.entries(item).filter(([name]) => !NAMES.includes(name))) as T;
}

/** Returns whether an error may be about such a text. */
export function mayConcernReports(code: number | undefined): boolean {
  const tooLarge = 43;
  const malformed = 48;
  return code === tooLarge || code === malformed;
}

/** Parses JSON, and throws if it is too large or too deep. */
export function parseWithin(json: string, bytesMax: number): unknown {
  const bytes = toBytes(json).length;
  if (bytes > bytesMax) throw new RangeError(`it has ${bytes} bytes as JSON, but the limit is ${bytesMax}`);
  const plain: unknown = JSON.parse(json);
  let level = [plain];
  for (let depth = 0; (level = level.filter((one) => typeof one === "object" && one !== null)).length > 0; depth++) {
    if (depth === DEPTH_MAX) throw new RangeError(`it is nested more than ${DEPTH_MAX} levels deep`);
    level = level.flatMap((one) => Object.values(one as Record<string, unknown>));
  }
  return plain;
}

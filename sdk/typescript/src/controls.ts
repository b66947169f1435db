// A task's rate and concurrency: their checks, and the request that pauses or limits a task.

import type { Connection } from "./connection.js";
import { subscriptionPath } from "./declare.js";
import { toMillpondError } from "./errors.js";

/** The limits of a task over all workers. In `limit`, null removes one, and one that is omitted stays. */
export interface LimitOptions {
  /** The jobs that may start: a number per second, or a rate such as `"10/s"` or `"100/min"`. */
  rate?: number | string | null | undefined;
  /** The jobs that may start at once after an idle time. It needs `rate` beside it. Default: one second's worth. */
  burst?: number | null | undefined;
  /** The jobs that may run at once. */
  maxInFlight?: number | null | undefined;
}

/** One call of a task's `pause`, `resume`, `limit` or `resetLimits`. */
export interface TaskControl extends LimitOptions {
  topic: string;
  /** Absent for the pause of a whole queue. */
  task?: string;
  paused?: boolean;
  reset?: boolean;
}

export interface LimitsJson {
  rate?: string;
  burst?: number;
  max_in_flight?: number | "none";
}

// The broker's limits.
const PER_DAY_MAX = 86_400_000_000;
const BURST_MAX = 1_000_000;
const IN_FLIGHT_MAX = 100_000;
const DAY_MS = 86_400_000;
const RATE = /^(\d*\.?\d+)(?: *(?:\/| per ) *(\d*\.?\d+)? *([a-z]+))?$/;
const PERIODS_MS: [RegExp, number][] = [
  [/^ms$/, 1],
  [/^(s|secs?|seconds?)$/, 1000],
  [/^(m|mins?|minutes?)$/, 60_000],
  [/^(h|hrs?|hours?)$/, 3_600_000],
  [/^(d|days?)$/, DAY_MS],
];

/** @internal Checks limits, and returns them as the HTTP API spells them. */
export function limitsJson({ rate, burst, maxInFlight }: LimitOptions): LimitsJson {
  const json: LimitsJson = {};
  if (rate !== undefined) json.rate = rate === null ? "none" : checkedRate(rate);
  if (burst !== undefined && (rate === undefined || (rate === null && burst !== null))) {
    throw new TypeError('burst needs a rate beside it, as in { rate: "10/s", burst: 20 }');
  }
  if (burst !== undefined && burst !== null) json.burst = checkedCount("burst", burst, BURST_MAX);
  if (maxInFlight !== undefined) {
    json.max_in_flight = maxInFlight === null ? "none" : checkedCount("maxInFlight", maxInFlight, IN_FLIGHT_MAX);
  }
  return json;
}

/** @internal `create` makes the queue, which is missing if nothing has been sent to it and no worker has run. */
export async function sendControl(
  connection: Connection,
  subscription: string,
  { topic, task, paused, reset, ...limits }: TaskControl,
  create: () => Promise<void>,
): Promise<void> {
  const path = `${subscriptionPath(topic, subscription)}/tasks/control`;
  const post = () =>
    connection.change("POST", path, { task, paused, reset, ...limitsJson(limits) }, { expects: "task" });
  try {
    await post();
  } catch (error) {
    if (toMillpondError(error).status !== 404) throw error;
    await create();
    await post();
  }
}

function checkedRate(rate: number | string): string {
  const text = typeof rate === "string" ? rate.trim() : `${rate}/s`;
  const [, count, periods = "1", unit = "s"] = RATE.exec(text) ?? [];
  const periodMs = Number(periods) * (PERIODS_MS.find(([names]) => names.test(unit))?.[1] ?? NaN);
  const perDay = (Number(count) * DAY_MS) / periodMs;
  if (perDay >= 1 && perDay <= PER_DAY_MAX) return text;
  const shown = typeof rate === "string" ? JSON.stringify(rate) : rate;
  throw new RangeError(
    `rate is ${shown}, but must be a number per second or text such as "10/s" or "100/min", from 1/d to 1000000/s`,
  );
}

function checkedCount(name: string, count: number, max: number): number {
  if (Number.isInteger(count) && count >= 1 && count <= max) return count;
  throw new RangeError(`${name} is ${count}, but must be a whole number from 1 to ${max}`);
}

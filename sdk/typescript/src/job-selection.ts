// Checks which jobs a call selects. A condition that cannot be applied is refused, because the call would cover more jobs.

import { toBytes } from "./bytes.js";
import { TASK_HEADER } from "./content.js";
import type { JobState } from "./handle.js";

export type ListedState = Exclude<JobState, "unknown" | "forgotten">;

export interface JobSelection {
  /** One state or several. Default: all. */
  state?: ListedState | readonly ListedState[] | undefined;
  /** Stops after this many jobs. */
  limit?: number | undefined;
}

export interface TaskSelection {
  /** The name of one task, or those of several. An empty list selects nothing. Default: all. */
  task?: string | readonly string[] | undefined;
}

/** @internal */
export interface Selected {
  tasks: readonly string[] | undefined;
  states: readonly ListedState[] | undefined;
  skip: number;
  limit: number;
}

export const LIVE_STATES = ["running", "ready", "retrying", "delayed", "dead"] as const;
export const STATES: readonly ListedState[] = [...LIVE_STATES, "succeeded", "cancelled", "removed"];
const NO_CONDITIONS = ["limit", "rate", "target", "cluster"];
/** The broker allows a filter of 4 KiB, which includes the name of the header. */
const FILTER_NAMES_BYTES_MAX = 4000;

/** @internal Refuses anything but an object of known conditions that JSON can carry. Without `known`, null means absent. */
export function checkSelection(call: string, given: unknown, known?: readonly string[]): void {
  if (Object.prototype.toString.call(given) !== "[object Object]") {
    throw new TypeError(`${call} takes ${known?.length === 0 ? "no argument" : "an object of options"}`);
  }
  for (const [name, value] of Object.entries(given as Record<string, unknown>)) {
    if (value === undefined) continue;
    if (known && !known.includes(name)) {
      throw new TypeError(`${name} is not an option of ${call}, which has ${known.join(", ") || "none"}`);
    }
    // JSON would drop it or make it null, which the broker takes for an absent condition.
    const meansNoLimit = name === "rate" || (name === "limit" && (value === null || value === Infinity));
    if (JSON.stringify([value]) === "[null]" && !meansNoLimit && (known || value !== null))
      throw new TypeError(`the option ${name} of ${call} has no valid value; to do without it, leave it out`);
  }
}

/** @internal Refuses a condition of a change that is present but narrows nothing, as from a variable without a value. */
export function checkConditions(call: string, given: object): void {
  for (const [name, value] of Object.entries(given) as [string, unknown][]) {
    const isEmpty = value === "" || (name === "filter" && Array.isArray(value) && value.length === 0);
    if (NO_CONDITIONS.includes(name) || !(isEmpty || value === undefined || value === null)) continue;
    const problem = `the option ${name} of ${call} is ${isEmpty ? "empty" : String(value as null)}`;
    throw new TypeError(`${problem}, which would select every job; to do that, leave it out`);
  }
}

/** @internal `own` is the task that was asked, if any. */
export function select(
  call: string,
  given: JobSelection & TaskSelection & { skip?: number | undefined },
  known: readonly string[],
  own: string | undefined,
): Selected {
  checkSelection(call, given, own === undefined ? ["task", ...known] : known);
  const { task = own, state, skip = 0, limit = Infinity } = given;
  const tasks = task === undefined ? undefined : [...new Set([task].flat())];
  const states = state === undefined ? undefined : [...new Set([state].flat())];
  if (tasks?.some((name) => typeof name !== "string" || name === "")) {
    throw new TypeError("task must be the name of a task, or an array of names");
  }
  if (states?.some((one) => !STATES.includes(one))) {
    throw new RangeError(`state is ${JSON.stringify(state)}, but the states are ${STATES.join(", ")}`);
  }
  for (const [name, count] of Object.entries({ skip, limit: limit === Infinity ? 0 : limit })) {
    if (!Number.isInteger(count) || count < 0)
      throw new RangeError(`${name} is ${count}, but must be a whole number that is not negative`);
  }
  return { tasks, states, skip, limit: tasks?.length === 0 || states?.length === 0 ? 0 : limit };
}

/** @internal */
export function taskFilter(tasks: readonly string[]): string {
  return `${TASK_HEADER}==${tasks.map((name) => JSON.stringify(name)).join()}`;
}

/** @internal Splits the names so that each group fits into a filter. */
export function filterGroups(tasks: readonly string[]): string[][] {
  const groups: string[][] = [];
  let room = 0;
  for (const name of tasks) {
    const size = toBytes(JSON.stringify(name)).length + 1;
    if (size > room) {
      groups.push([]);
      room = FILTER_NAMES_BYTES_MAX;
    }
    groups.at(-1)?.push(name);
    room -= size;
  }
  return groups;
}

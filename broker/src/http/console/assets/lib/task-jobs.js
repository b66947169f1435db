// Counts and changes the jobs of one task that are in one state, and of one period.

import { call, get, subscriptionPath } from "./api.js";
import { taskFilter } from "./tasks.js";

/** @import { Period } from "./times.js" */
/** @import { FinishedMessage, Int, Job } from "../types.js" */
/** @typedef {{topic: string, subscription: string, task: string}} Task */
/** @typedef {{total: number, until?: string}} Covered */
/** @typedef {{signal: AbortSignal, report: (text: string) => void}} Work */

/** @type {Record<string, string[]>} The outcomes in the history that each state of a job covers. */
export const OUTCOMES_OF = {
  succeeded: ["acked"],
  cancelled: ["cancelled"],
  removed: ["replaced", "expired", "skipped", "filtered"],
};
/** The maximum number of messages in a listing or an edit. */
const BATCH = 1_000;
const POLL_MS = 250;

/** @type {(task: {topic: string, subscription: string}, ...rest: string[]) => string} */
export const queuePath = ({ topic, subscription: name }, ...rest) => subscriptionPath({ topic, name }, ...rest);

/**
 * Returns the request that starts a bulk action on the task's unfinished jobs, or on its dead ones.
 * @type {(task: Task, list: "messages" | "dead", edit: object, period: Period) => {path: string, body: object}}
 */
export const bulkAction = (task, list, edit, period) => ({
  path: queuePath(task, list, "jobs"),
  body: { ...edit, ...period, filter: [taskFilter(task.task)] },
});

/**
 * Counts finished jobs. As the end of the period, the result's `until` leaves out those that finish after the count.
 * @type {(task: Task, state: string, period: Period, work: Work) => Promise<Covered>}
 */
export const countFinished = (task, state, period, work) => overHistory("count", task, state, period, Infinity, work);

/** @type {(task: Task, state: string, period: Period, limit: number, work: Work) => Promise<number>} */
export const removeFinished = (...parts) => overHistory("purge", ...parts).then(({ total }) => total);

/**
 * Waits for the end of a bulk action on the task's queue.
 * @type {(task: Task, id: Int, work: Work) => Promise<void>}
 */
export async function awaitAction({ topic, subscription }, id, { signal, report }) {
  for (;;) {
    /** @type {Job[]} */
    const actions = await get("jobs", { topic, subscription }, signal);
    const running = actions.find(({ job, state }) => job === id && state === "running");
    if (!running) return;
    report(`${running.changed} so far…`);
    await new Promise((resolve) => setTimeout(resolve, POLL_MS));
  }
}

/**
 * Runs up to `limit` finished jobs again, and returns their number.
 * @type {(task: Task, state: string, period: Period, limit: number, work: Work) => Promise<number>}
 */
export async function runAgain(task, state, period, limit, { signal, report }) {
  let changed = 0;
  for (const outcome of OUTCOMES_OF[state]) {
    for (let before = /** @type {Int | null | undefined} */ (undefined); before !== null && changed < limit;) {
      const query = { task: task.task, outcome, ...period, before, limit: Math.min(limit - changed, BATCH) };
      /** @type {{messages: FinishedMessage[], next: Int | null}} */
      const { messages, next } = await get(queuePath(task, "finished"), query, signal);
      const body = { action: "run_again", offsets: messages.map(({ offset }) => BigInt(offset)) };
      if (messages.length > 0) changed += (await call("POST", queuePath(task, "messages", "edit"), { body })).changed;
      before = next;
      report(`${changed} so far…`);
    }
  }
  return changed;
}

/**
 * Counts or removes up to `limit` finished jobs. The broker covers a part of the history with each request.
 * @type {(verb: "count" | "purge", task: Task, state: string, period: Period, limit: number, work: Work) => Promise<Covered>}
 */
async function overHistory(verb, task, state, { since, until }, limit, { signal, report }) {
  const outcomes = OUTCOMES_OF[state] ?? [state];
  const selection = { outcomes, tasks: [task.task], finished_since: since, finished_before: until };
  let total = 0;
  for (let from = /** @type {Int | null} */ (0); from !== null && total < limit;) {
    const body = { ...selection, from: BigInt(from), limit: limit === Infinity ? undefined : limit - total };
    /** @type {{count?: number, purged?: number, finished_before?: string, next: Int | null}} */
    const part = await call("POST", queuePath(task, "finished", verb), { body, signal });
    total += part.count ?? part.purged ?? 0;
    selection.finished_before = part.finished_before ?? selection.finished_before;
    from = part.next;
    if (from !== null) report(`${total} so far…`);
  }
  return { total, until: selection.finished_before };
}

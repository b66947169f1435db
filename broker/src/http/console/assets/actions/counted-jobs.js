// Counts the jobs of one task for a dialog, and later changes no others.

import { call } from "../lib/api.js";
import { awaitAction, bulkAction, countFinished, removeFinished } from "../lib/task-jobs.js";
import { boundOf, matchCounter } from "./matches.js";

/** @import { runAgain } from "../lib/task-jobs.js" */
/** @import { Period } from "../lib/times.js" */
/** @import { Work } from "../ui/dialog.js" */
/** @import { NamedTask } from "./task.js" */
/**
 * The counted jobs of one state. `run` changes no others, even if more have come to match since.
 * It returns the number that it has changed, or has left to a bulk action. `reached` counts the parts of follow-ups.
 * @typedef {{matched: number, skipped: number, reached?: number,
 *   run: (work: Work, rate?: string) => Promise<number>}} Part
 */

/** @param {Part[]} parts */
export const sum = (parts) => parts.reduce((total, { matched }) => total + matched, 0);

/** @param {Part[]} parts */
export const sumReached = (parts) => parts.reduce((total, { reached = 0 }) => total + reached, 0);

/** @type {(request: {path: string, body: object}, work: Work) => Promise<Part>} */
export async function countAction({ path, body }, work) {
  const matches = await matchCounter(path, body)(work);
  const { matched, skipped } = matches;
  const run = (/** @type {Work} */ _, /** @type {string | undefined} */ rate) =>
    call("POST", path, { body: { ...body, ...boundOf(matches), rate: rate || undefined } }).then(() => matched);
  return { matched, skipped, reached: matches.parts, run };
}

/**
 * Counts the task's dead letters. Its `run` purges them, and then erases their jobs.
 * @type {(task: NamedTask, period: Period, work: Work) => Promise<Part>}
 */
export async function countDeadLetters(task, period, work) {
  const { path, body } = bulkAction(task, "dead", { action: "purge" }, period);
  const matches = await matchCounter(path, body)(work);
  const { matched, skipped } = matches;
  const run = async (/** @type {Work} */ later) => {
    const { job } = await call("POST", path, { body: { ...body, ...boundOf(matches) } });
    await awaitAction(task, job, later);
    await removeFinished(task, "dead", period, matched, later);
    return matched;
  };
  return { matched, skipped, run };
}

/** @type {(task: NamedTask, state: string, period: Period, change: typeof runAgain, work: Work) => Promise<Part>} */
export async function countHistory(task, state, period, change, work) {
  const { total: matched, until } = await countFinished(task, state, period, work);
  return { matched, skipped: 0, run: (later) => change(task, state, { ...period, until }, matched, later) };
}

/**
 * Changes the counted jobs, and returns their number.
 * @type {(parts: Part[], work: Work, rate?: string) => Promise<number>}
 */
export async function runAll(parts, work, rate) {
  let total = 0;
  for (const part of parts.filter(({ matched }) => matched > 0)) {
    total += await part.run(work, rate);
    // If a later request fails, a second press must not repeat this one.
    part.matched = 0;
  }
  return total;
}

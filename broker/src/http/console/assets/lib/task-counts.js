// Counts the jobs of a queue by task, if only workers of 0.3.0 serve it, so that the broker has no rows for its tasks. The
// broker counts a part with each request, so a large count goes on in the background, and the page shows it as it grows.

import { get, optional, subscriptionPath } from "./api.js";
import { current, redraw, subscriptionHref } from "./location.js";

/** @import { Activity, Int, TaskCounts } from "../types.js" */
/** @typedef {Record<(typeof FIGURES)[number], number>} Figures */
/** @typedef {{tasks: Map<string | null, Figures>, counted: number, isComplete: boolean}} Tally */

const FIGURES = /** @type {const} */ (["ready", "leased", "delayed", "retrying", "dead", "no_handler"]);
/** The maximum number of names. Further tasks are counted together, as the broker does. */
const NAMES_MAX = 1_000;
/** After a count, the next one waits this many times as long as it took, so that the broker is mostly left alone. */
const REST_FACTOR = 10;
/** How long a poll waits for a count, so that a small one appears with the rest of the page. */
const WAIT_MS = 300;

/** @type {{page: string, tally: Tally, restsUntil: number} | null} */
let latest = null;

/**
 * Returns the counts that are known so far, and starts the next count if it is time.
 * @param {Activity} sub
 * @returns {Promise<Tally>}
 */
export async function taskCounts(sub) {
  const page = subscriptionHref(sub);
  if (latest?.page === page && Date.now() < latest.restsUntil) return latest.tally;
  const started = Date.now();
  /** @type {Tally} */
  const tally = { tasks: new Map(), counted: 0, isComplete: false };
  // A complete earlier count stays on the page until this one is complete too.
  const own = { page, tally: latest?.page === page ? latest.tally : tally, restsUntil: Infinity };
  latest = own;
  const countAll = async () => {
    for (const dead of [true, false]) {
      for (let next = /** @type {Int | null} */ (0); next !== null; next = await countPart(sub, tally, dead, next)) {
        if (latest !== own || `#/${current().path}` !== page) throw new Error("the page was left");
      }
    }
    const tookMs = Date.now() - started;
    tally.isComplete = true;
    Object.assign(own, { tally, restsUntil: Date.now() + tookMs * REST_FACTOR });
    if (tookMs > WAIT_MS) redraw();
  };
  // After a failure the next poll starts again.
  const counting = countAll().catch(() => latest === own && (latest = null));
  await Promise.race([counting, new Promise((resolve) => setTimeout(resolve, WAIT_MS))]);
  return own.tally;
}

/**
 * Adds one response to the tally. Returns the offset at which to continue.
 * @type {(sub: Activity, tally: Tally, dead: boolean, from: Int) => Promise<Int | null>}
 */
async function countPart(sub, tally, dead, from) {
  // The token may have no right to the dead letters.
  /** @type {TaskCounts | null} */
  const part = await optional(get(subscriptionPath(sub, "tasks"), { from, dead: dead || undefined }));
  for (const count of part?.tasks ?? []) {
    const name = tally.tasks.size < NAMES_MAX || tally.tasks.has(count.task) ? count.task : null;
    const sum = tally.tasks.get(name) ?? { ready: 0, leased: 0, delayed: 0, retrying: 0, dead: 0, no_handler: 0 };
    for (const figure of FIGURES) sum[figure] += Number(count[figure]);
    for (const figure of FIGURES) if (figure !== "no_handler") tally.counted += Number(count[figure]);
    tally.tasks.set(name, sum);
  }
  return part?.next ?? null;
}

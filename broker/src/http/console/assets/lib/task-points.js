// Keeps the points of the small charts in the table of tasks. They are many, so only those of the rows on the page are
// loaded, in the background, and again only once the task has done more.

import { now } from "./format.js";
import { redraw } from "./location.js";
import { loadTask, span, taskKey } from "./tasks.js";

/** @import { StatsPoint, Task } from "../types.js" */
/** @typedef {{points: StatsPoint[], version: string, askedAt: number}} Entry */

/** A busy task's points are loaded no more often than this. */
const FRESH_MS = 15_000;
/** How long a poll waits for points, so that they usually appear with the rest of the page. */
const WAIT_MS = 300;
/** The maximum number of requests at once, which leaves some of the browser's six connections to the page. */
const REQUESTS_MAX = 3;
const STEPS = { hour: { stepMs: 60_000, steps: 60 }, day: { stepMs: 3_600_000, steps: 24 } };

/** @type {Map<string, Entry>} */
let entries = new Map();

/** @param {Task} task */
const keyOf = (task) => span() + taskKey(task);

/** @param {Task} task */
export const pointsOf = (task) => entries.get(keyOf(task))?.points ?? [];

/**
 * Brings the points of these tasks up to date, and forgets all others.
 * @param {Task[]} tasks
 */
export async function loadPoints(tasks) {
  const known = entries;
  entries = new Map();
  /** @type {{task: Task, entry: Entry}[]} */
  const due = [];
  for (const task of tasks) {
    const entry = known.get(keyOf(task)) ?? { points: [], version: "", askedAt: 0 };
    entries.set(keyOf(task), entry);
    // The totals only grow from `counted_since` on. The recent figures of a steady task stay the same.
    const [events, recent] = [task.totals, task.recent].map(({ acked, failed }) => Number(acked) + Number(failed));
    const version = `${events} since ${task.counted_since}`;
    if (recent === 0) Object.assign(entry, { points: [], version: "", askedAt: 0 });
    if (recent === 0 || version === entry.version || Date.now() < entry.askedAt + FRESH_MS) continue;
    Object.assign(entry, { version, askedAt: Date.now() });
    due.push({ task, entry });
  }
  const work = async () => {
    for (let next = due.shift(); next; next = due.shift()) {
      const { task, entry } = next;
      if (entries.get(keyOf(task)) !== entry) continue;
      // After a failure a later poll asks again. The page's own requests report it.
      const loaded = await loadTask(task).catch(() => null);
      Object.assign(entry, loaded ? { points: loaded.points } : { version: "" });
    }
    return true;
  };
  const loading = Promise.all(Array.from({ length: REQUESTS_MAX }, work));
  const isLoaded = await Promise.race([loading, new Promise((resolve) => setTimeout(resolve, WAIT_MS))]);
  if (!isLoaded) loading.then(redraw);
}

/**
 * Returns a point for each minute of the last hour, or each hour of the last day. The broker omits the empty ones.
 * Nothing is known of the time before `since`, so that has no points.
 * @type {(points: StatsPoint[], since?: string | null) => StatsPoint[]}
 */
export function everyStep(points, since) {
  const { stepMs, steps } = STEPS[span()];
  const stepOf = (/** @type {number} */ ms) => Math.floor(ms / stepMs);
  const known = new Map(points.map((point) => [stepOf(Date.parse(point.start)), point]));
  const last = Math.max(stepOf(now()), ...known.keys());
  const nothing = { published: 0, acked: 0, failed: 0, dead: 0, backlog: 0, oldest_ready_ms: 0 };
  const sinceMs = since ? Date.parse(since) : 0;
  const all = Array.from({ length: steps }, (_, at) => {
    const step = last - steps + 1 + at;
    const [start, end] = [step, step + 1].map((one) => new Date(Math.max(one * stepMs, sinceMs)).toISOString());
    return { ...nothing, waiting: null, running: null, ...known.get(step), start, end };
  });
  return all.filter(({ start, end }) => start !== end);
}

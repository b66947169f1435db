// The live and the lost workers, and the jobs that they are running.

import { get } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { count, plural, setClock } from "../lib/format.js";
import { hrefWith } from "../lib/location.js";
import { maySeeTasks } from "../lib/tasks.js";
import { PAGE_ROWS, pager, skipped, tableFooter } from "../ui/table.js";
import { tasksHeader, tasksRefused } from "../ui/task-header.js";
import { card, empty, muted } from "../ui/widgets.js";
import { lostWorkerTable, runningTable, workerTable } from "../ui/worker-tables.js";

/** @import { RunningPage, View, Visit, WorkerPage } from "../types.js" */

/** The number of running jobs that are listed at first, and the most that the broker lists. */
const JOBS = { few: 100, many: 1_000 };

/** @type {(visit: Visit) => Promise<View>} */
export async function workersPage({ query: { topic, subscription, task }, signal }) {
  if (!maySeeTasks()) return tasksRefused("workers");
  /** @type {[WorkerPage, WorkerPage]} */
  const [page, lost] = await Promise.all([
    get("workers", { topic, subscription, task, skip: skipped(), limit: PAGE_ROWS }, signal),
    get("workers", { topic, subscription, task, lost: true }, signal),
  ]);
  setClock(page.now);
  const total = Number(page.total);
  const list =
    total > 0
      ? [workerTable(page.workers, { showsTasks: true }), pager(total, PAGE_ROWS, page.workers.length)]
      : empty("No worker is alive", h("p", {}, "A worker counts as alive until 10 seconds after its last request."));
  const tools = muted(plural(total, "worker"));
  const live = card("Live workers", { tools, isFlush: true }, list);
  return { title: "Workers", content: [tasksHeader("workers"), live, lost.workers.length > 0 && lostCard(lost)] };
}

/** @param {WorkerPage} page */
function lostCard({ workers, total }) {
  const shown = Number(total) > workers.length ? `${count(workers.length)} of ` : "";
  const rule = "They went silent without having stopped. The latest 100 of each queue are listed for an hour.";
  const tools = muted(shown + plural(total, "worker"));
  return card("Lost workers", { tools, isFlush: true }, lostWorkerTable(workers), tableFooter(rule, []));
}

/** @type {(visit: Visit) => Promise<View>} */
export async function runningPage({ query: { topic, subscription, task, worker, instance, jobs: wanted }, signal }) {
  if (!maySeeTasks()) return tasksRefused("running");
  // The broker cannot select one worker's jobs.
  const limit = wanted === "all" || worker ? JOBS.many : JOBS.few;
  /** @type {RunningPage} */
  const page = await get("running", { topic, subscription, task, limit }, signal);
  setClock(page.now);
  const ofName = page.jobs.filter((job) => !worker || job.worker === worker);
  const jobs = ofName.filter((job) => !instance || job.instance === null || `${job.instance}` === instance);
  const more = tableFooter(
    `Only the ${count(page.jobs.length)} of ${count(page.total)} jobs that have run longest were ${worker ? "searched" : "listed"}.`,
    limit === JOBS.few ? [["Show more", hrefWith({ jobs: "all" })]] : [],
  );
  const list = [
    jobs.length > 0 ? runningTable(jobs, { showsTask: true }) : empty("No job is running"),
    Number(page.total) > page.jobs.length && more,
  ];
  const tools = muted(`${plural(worker ? jobs.length : page.total, "job")}, the longest first`);
  return { title: "Running jobs", content: [tasksHeader("running"), card("Running", { tools, isFlush: true }, list)] };
}

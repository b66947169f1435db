// The tables of running jobs and of workers, on their own pages and on a task's.

import { h } from "../lib/dom.js";
import { count, duration, localTime, now, plural } from "../lib/format.js";
import { href } from "../lib/location.js";
import { ofLimit, queueHref, queueName } from "../lib/tasks.js";
import { table } from "./table.js";
import { taskLink } from "./task-table.js";
import { badge, link, muted, time } from "./widgets.js";

/** @import { Queue } from "../lib/tasks.js" */
/** @import { RunningJob, Worker } from "../types.js" */

/** A worker's tasks are folded if there are more. */
const TASKS_UNFOLDED_MAX = 4;

/** @param {Queue[]} rows */
const queueColumn = (rows) =>
  new Set(rows.map(queueName)).size > 1 && {
    label: "Queue",
    cell: (/** @type {Queue} */ row) => h("a.clip", { href: queueHref(row), title: queueName(row) }, queueName(row)),
  };

/** @type {(jobs: RunningJob[], options: {showsTask: boolean}) => HTMLElement} */
export function runningTable(jobs, { showsTask }) {
  const id = (/** @type {RunningJob} */ job) =>
    link(queueHref(job, ["messages", job.offset]), h("code", {}, job.id || `offset ${job.offset}`));
  const elapsed = (/** @type {RunningJob} */ { started_at: at }) =>
    at
      ? h("time", { datetime: at, title: `Since ${localTime(at)}` }, duration(Math.max(now() - Date.parse(at), 0)))
      : badge("Not started");
  const worker = (/** @type {RunningJob} */ job) => h("span.wrapped", {}, job.worker || muted("unnamed"));
  return table(jobs, (job) => `${queueName(job)} ${job.offset}`, [
    showsTask && { label: "Task", kind: "main", cell: (job) => h("div.capped", {}, taskLink(job)) },
    { label: "Job", cell: id },
    queueColumn(jobs),
    { label: "Worker", kind: "text", cell: worker },
    { label: "Attempt", kind: "number", cell: (job) => ofLimit(job.attempt, job.max_attempts) },
    { label: "Running for", kind: "number", cell: elapsed },
  ]);
}

/** @type {(worker: Worker, state: HTMLElement | false) => HTMLElement} */
const workerName = ({ name, library }, state) =>
  h("div.capped", {}, name || muted("unnamed"), state && [" ", state], h("p.hint", {}, library ?? "not registered"));

/** @param {Worker} worker */
const version = (worker) => (worker.version ? h("div.capped", {}, h("code", {}, worker.version)) : muted("–"));

/** @param {Worker[]} workers */
export function lostWorkerTable(workers) {
  const name = (/** @type {Worker} */ worker) =>
    workerName(worker, badge(worker.draining ? "Lost while draining" : "Lost", "warn"));
  // A worker that keeps crashing may come back with the same name.
  return table(workers, (worker) => `${queueName(worker)} ${worker.name} ${worker.started_at}`, [
    { label: "Worker", kind: "main", cell: name },
    queueColumn(workers),
    { label: "Version", cell: version },
    { label: "Tasks", kind: "text", cell: taskList },
    { label: "Started", kind: "number", cell: (worker) => time(worker.started_at) },
    { label: "Last seen", kind: "number", cell: (worker) => time(worker.seen_at) },
  ]);
}

/** @type {(workers: Worker[], options: {showsTasks: boolean}) => HTMLElement} */
export function workerTable(workers, { showsTasks }) {
  const name = (/** @type {Worker} */ worker) => workerName(worker, worker.draining && badge("Draining", "info"));
  const keyOf = (/** @type {Worker} */ worker) => `${queueName(worker)} ${worker.name} ${worker.instance}`;
  const busy = (/** @type {Worker} */ worker) => {
    const { topic, subscription, running, slots, instance } = worker;
    const text = slots === null ? count(running) : `${count(running)} of ${count(slots)}`;
    const jobs = href(["running"], { topic, subscription, worker: worker.name, instance: instance ?? undefined });
    return Number(running) > 0 ? link(jobs, text) : muted(text);
  };
  return table(workers, keyOf, [
    { label: "Worker", kind: "main", cell: name },
    queueColumn(workers),
    { label: "Version", cell: version },
    showsTasks && { label: "Tasks", kind: "text", cell: taskList },
    { label: "Busy slots", kind: "number", cell: busy },
    { label: "Started", kind: "number", cell: (worker) => time(worker.started_at) },
    { label: "Last seen", kind: "number", cell: (worker) => time(worker.seen_at) },
  ]);
}

/** @param {Worker} worker */
function taskList({ topic, subscription, tasks, library }) {
  if (tasks.length === 0) return muted(library === null ? "not stated" : "none");
  const links = tasks.map((task) => taskLink({ topic, subscription, task }));
  const list = h("div.names", {}, links);
  if (tasks.length <= TASKS_UNFOLDED_MAX) return list;
  return h("details", {}, h("summary", {}, plural(tasks.length, "task")), list);
}

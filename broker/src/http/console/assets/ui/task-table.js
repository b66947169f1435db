// The table of tasks, on their own page and on a queue's.

import { h } from "../lib/dom.js";
import { count, duration, localTime, now } from "../lib/format.js";
import { allows } from "../lib/session.js";
import { everyStep, pointsOf } from "../lib/task-points.js";
import { OTHER_JOBS, jobsHref, markedIfCut, queueName, span, taskHref, taskKey } from "../lib/tasks.js";
import { taskBadges } from "./problems.js";
import { sparkline } from "./sparkline.js";
import { table } from "./table.js";
import { figure, link, muted } from "./widgets.js";

/** @import { TaskName } from "../lib/tasks.js" */
/** @import { Int, Task } from "../types.js" */

/** @param {TaskName} name */
export const taskLink = (name) =>
  h("a.wrapped", { href: taskHref(name) }, name.task === null ? h("em", {}, OTHER_JOBS) : name.task);

/** @param {string} error */
const errorLine = (error) => h("div.failure", { title: error }, error.trimStart().split("\n")[0]);

/** @param {Task} task */
const hasFailures = ({ recent, problems }) =>
  Number(recent.failed) > 0 || problems.some(({ kind }) => !["paused", "no_handler", "late"].includes(kind));

/** @param {Task} task */
function failingFor({ problems }) {
  const since = problems.find(({ kind }) => kind === "outage" || kind === "failing")?.since;
  return (
    since && h("span.hint", { title: localTime(since) }, `for ${duration(Math.max(now() - Date.parse(since), 0))}`)
  );
}

/** @type {(tasks: Task[], options: {showsQueue: boolean}) => HTMLElement} */
export function taskTable(tasks, { showsQueue }) {
  const title = (/** @type {Task} */ task) => [
    h("div.task-name", {}, taskLink(task), showsQueue && muted(queueName(task)), taskBadges(task), failingFor(task)),
    hasFailures(task) && task.last_failure?.error && errorLine(markedIfCut(task.last_failure.error)),
  ];
  /** @type {(state: "ready" | "running" | "retrying", listed?: string) => (task: Task) => HTMLElement} */
  const jobs =
    (state, listed = state) =>
    (task) =>
      Number(task[state]) > 0 ? link(jobsHref(task, "messages", { state: listed }), count(task[state])) : figure(0);
  const dead = (/** @type {Task} */ task) =>
    Number(task.dead) > 0 && allows("read", task.topic)
      ? link(jobsHref(task, "dead"), figure(task.dead, "bad"))
      : figure(task.dead, "bad");
  const time = (/** @type {Int | null | undefined} */ ms) =>
    ms === null || ms === undefined ? muted("–") : duration(ms);
  const runTime = (/** @type {Task} */ { recent: { running } }) =>
    h("span", { title: running && `The mean. The longest took ${duration(running.max_ms)}.` }, time(running?.mean_ms));
  const list = table(
    tasks,
    taskKey,
    [
      { label: "Task", kind: "text", sort: "name", cell: title },
      { label: `Last ${span()}`, cell: (task) => sparkline(everyStep(pointsOf(task)), task.counted_since) },
      { label: "Succeeded", kind: "number", sort: "succeeded", cell: ({ recent }) => figure(recent.acked) },
      { label: "Failed", kind: "number", sort: "failed", cell: ({ recent }) => figure(recent.failed, "bad") },
      { label: "Run time", kind: "number", sort: "slowest", cell: runTime },
      { label: "Ready", kind: "number", sort: "ready", cell: jobs("ready") },
      { label: "Oldest", kind: "number", sort: "waiting", cell: (task) => time(task.oldest_ready_ms) },
      { label: "Running", kind: "number", sort: "running", cell: jobs("running", "leased") },
      { label: "Retrying", kind: "number", sort: "retrying", cell: jobs("retrying") },
      { label: "Dead", kind: "number", sort: "dead", cell: dead },
    ],
    "problems",
  );
  list.classList.add("tasks");
  return list;
}

// Loads the broker's rows of tasks, orders them, and gives the addresses of their pages and jobs.

import { get } from "./api.js";
import { headerList } from "./content.js";
import { count, setClock } from "./format.js";
import { current, href, subscriptionHref } from "./location.js";
import { hasAny } from "./session.js";

/** @import { Query } from "./api.js" */
/** @import { Content, Task, TaskPage, Visit } from "../types.js" */
/** @typedef {{topic: string, subscription: string}} Queue */
/** @typedef {Queue & {task: string | null}} TaskName The name is null for the row that a queue's other jobs share. */

export const TASK_HEADER = "millpond-task";
/** The kinds of problem, from the most urgent. */
const URGENCY = [
  "no_workers",
  "outage",
  "failing",
  "failing_jobs",
  "no_handler",
  "new_dead_letters",
  "paused",
  "not_finishing",
  "late",
];
/** The broker keeps 256 bytes of a task's last error, and cuts before a character, which has up to four. */
const CUT_ERROR_BYTES_MIN = 253;
/** The libraries give a queue this many attempts, so that only the limit of each task counts. */
export const ATTEMPTS_UNLIMITED = 65_535;
/** Jobs that have been failing for this long are a problem of their task. */
export const FAILING_FOR = "10m";
export const OTHER_JOBS = "Other jobs";

/** @type {Record<string, (task: Task) => number[]>} The figures behind each order. The greatest comes first. */
const ORDERS = {
  problems: (task) => {
    const kind = lacksWorkers(task) ? "no_workers" : task.problems.at(0)?.kind;
    return [kind ? -URGENCY.indexOf(kind) : -URGENCY.length];
  },
  slowest: ({ recent }) => [Number(recent.running?.mean_ms ?? -1)],
  failed: ({ recent }) => [Number(recent.failed)],
  waiting: (task) => [Number(task.oldest_ready_ms ?? -1), Number(task.recent.waiting?.mean_ms ?? -1)],
  succeeded: ({ recent }) => [Number(recent.acked)],
  ready: (task) => [Number(task.ready)],
  running: (task) => [Number(task.running)],
  retrying: (task) => [Number(task.retrying)],
  dead: (task) => [Number(task.dead)],
  name: () => [],
};

/** Returns the period that the page's figures cover. */
export const span = () => (current().query.span === "day" ? "day" : "hour");

/** Returns whether the token may see the tasks of any topic. */
export const maySeeTasks = () => hasAny("read", "consume", "admin");

/**
 * Returns whether the broker has a task to show. It leaves any error to the page's own requests.
 * @type {(signal: AbortSignal) => Promise<boolean>}
 */
export async function findsTasks(signal) {
  const page = maySeeTasks() ? await get("tasks", { limit: 1 }, signal).catch(() => null) : null;
  return Number(page?.total) > 0;
}

/**
 * Returns all tasks, or those of one queue, without their points.
 * @type {(visit: Visit, queue?: Partial<Queue>) => Promise<Task[]>}
 */
export const loadTasks = (visit, { topic, subscription } = {}) =>
  visit.latest("tasks", (signal) => loadPages({ topic, subscription, span: span() }, signal));

/** @type {(query: Query, signal: AbortSignal) => Promise<Task[]>} */
async function loadPages(query, signal) {
  /** @type {Map<string, Task>} A new task shifts the pages, which then repeat a row. */
  const tasks = new Map();
  for (let skip = 0, total = 1; skip < total;) {
    /** @type {TaskPage} */
    const page = await get("tasks", { ...query, skip }, signal);
    setClock(page.now);
    for (const task of page.tasks) tasks.set(taskKey(task), task);
    skip += page.tasks.length;
    total = page.tasks.length > 0 ? Number(page.total) : 0;
  }
  return [...tasks.values()];
}

/**
 * Returns one task with its points, or null if the broker has no row for it.
 * @type {(name: TaskName, signal?: AbortSignal) => Promise<Task | null>}
 */
export async function loadTask({ topic, subscription, task }, signal) {
  // The row without a name cannot be asked for, but it is the first of its queue.
  /** @type {TaskPage} */
  const page = await get("tasks", { topic, subscription, task, span: span(), points: true, limit: 1 }, signal);
  setClock(page.now);
  return page.tasks.find((one) => one.task === task) ?? null;
}

/**
 * Returns whether a task's jobs wait because its queue has no live worker. The broker reports that only for the queue.
 * @param {Task} task
 */
export const lacksWorkers = ({ ready, running, workers, problems }) =>
  Number(ready) > 0 && Number(running) === 0 && workers === 0 && !problems.some(({ kind }) => kind === "no_handler");

/**
 * Adds an ellipsis to a task's last error if it is as long as those that the broker has cut.
 * @param {string} error
 */
export const markedIfCut = (error) =>
  new TextEncoder().encode(error).length < CUT_ERROR_BYTES_MIN ? error : `${error}…`;

/** @type {(tasks: Task[], order?: string) => Task[]} */
export function sortTasks(tasks, order = "problems") {
  const figuresOf = ORDERS[Object.hasOwn(ORDERS, order) ? order : "problems"];
  const rows = tasks.map((task) => ({ task, figures: [...figuresOf(task), Number(task.task !== null)] }));
  const { compare } = new Intl.Collator("en", { numeric: true });
  rows.sort(
    (a, b) =>
      b.figures.map((figure, at) => figure - a.figures[at]).find(Boolean) ??
      compare(a.task.task ?? "", b.task.task ?? ""),
  );
  return rows.map(({ task }) => task);
}

/**
 * Writes a number of attempts with its limit, unless no worker has stated one.
 * @type {(attempts: number, limit: number) => string}
 */
export const ofLimit = (attempts, limit) =>
  limit === ATTEMPTS_UNLIMITED ? count(attempts) : `${count(attempts)} of ${count(limit)}`;

/** @param {TaskName} name */
export const taskKey = ({ topic, subscription, task }) => JSON.stringify([topic, subscription, task]);

/** @param {Queue} queue */
export const queueName = ({ topic, subscription }) => `${topic}/${subscription}`;

/** @param {TaskName} name */
export const taskHref = ({ topic, subscription, task }) =>
  href(["tasks", topic, subscription, ...(task === null ? [] : [task])]);

/** @type {(queue: Queue, rest?: (string | number)[], query?: Query) => string} */
export const queueHref = ({ topic, subscription: name }, rest, query) => subscriptionHref({ topic, name }, rest, query);

/**
 * Returns the link to a list of a task's jobs. The row without a name has an empty `task` there.
 * @type {(name: TaskName, list: "messages" | "finished" | "dead", query?: Query) => string}
 */
export const jobsHref = (name, list, query) => queueHref(name, [list], { task: name.task ?? "", ...query });

/**
 * Returns the condition that selects the jobs of a task. With an empty name, it selects those that name no task.
 * @param {string} name
 */
export function taskFilter(name) {
  if (name === "") return `!${TASK_HEADER}`;
  return /^[\w.-]+$/.test(name) ? `${TASK_HEADER}=${name}` : `${TASK_HEADER}=="${name.replace(/["\\]/g, "\\$&")}"`;
}

/** @param {Content} message */
export const taskOf = (message) =>
  headerList(message).findLast(({ name, isBase64 }) => name === TASK_HEADER && !isBase64)?.value;

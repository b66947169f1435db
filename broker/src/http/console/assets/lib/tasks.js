// Loads the broker's rows of tasks, orders them, and gives the addresses of their pages and jobs.

import { get } from "./api.js";
import { headerList } from "./content.js";
import { count, setClock } from "./format.js";
import { current, events, href, subscriptionHref } from "./location.js";
import { hasAny } from "./session.js";

/** @import { Query } from "./api.js" */
/** @import { Content, Task, TaskPage } from "../types.js" */
/** @typedef {{topic: string, subscription: string}} Queue */
/** @typedef {Queue & {task: string | null}} TaskName The name is null for the row that a queue's other jobs share. */

export const TASK_HEADER = "millpond-task";
/** After a list of several pages, the next one waits this many times as long as it took. */
const REST_FACTOR = 10;
/** The kinds of problem, from the most urgent. */
const URGENCY = ["no_workers", "outage", "failing", "failing_jobs", "no_handler", "new_dead_letters", "paused", "late"];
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

/** @type {{key: string, tasks: Task[], restsUntil: number} | null} */
let latest = null;
events.addEventListener("reload", () => (latest = null));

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
 * @type {(signal: AbortSignal, queue?: Partial<Queue>) => Promise<Task[]>}
 */
export async function loadTasks(signal, queue = {}) {
  const query = { topic: queue.topic, subscription: queue.subscription, span: span() };
  const [key, started] = [JSON.stringify(query), Date.now()];
  if (latest?.key === key && started < latest.restsUntil) return latest.tasks;
  /** @type {Map<string, Task>} A new task shifts the pages, which then repeat a row. */
  const tasks = new Map();
  let pages = 0;
  for (let skip = 0, total = 1; skip < total; pages += 1) {
    /** @type {TaskPage} */
    const page = await get("tasks", { ...query, skip }, signal);
    setClock(page.now);
    for (const task of page.tasks) tasks.set(taskKey(task), task);
    skip += page.tasks.length;
    total = page.tasks.length > 0 ? Number(page.total) : 0;
  }
  const restMs = pages > 1 ? (Date.now() - started) * REST_FACTOR : 0;
  latest = { key, tasks: [...tasks.values()], restsUntil: Date.now() + restMs };
  return latest.tasks;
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
 * Returns the link to a list of a task's jobs. No condition selects just those of the row without a name.
 * @type {(name: TaskName, list: "messages" | "finished" | "dead", query?: Query) => string}
 */
export const jobsHref = (name, list, query) => queueHref(name, [list], { task: name.task, ...query });

/**
 * Returns the condition that selects the jobs of a task.
 * @param {string} name
 */
export const taskFilter = (name) =>
  /^[\w.-]+$/.test(name) ? `${TASK_HEADER}=${name}` : `${TASK_HEADER}=="${name.replace(/["\\]/g, "\\$&")}"`;

/** @param {Content} message */
export const taskOf = (message) =>
  headerList(message).findLast(({ name, isBase64 }) => name === TASK_HEADER && !isBase64)?.value;

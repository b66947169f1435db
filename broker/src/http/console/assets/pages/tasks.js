// The first page of an application with tasks: what needs attention, then the table of its tasks.

import { get } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { count, plural } from "../lib/format.js";
import { href, hrefWith } from "../lib/location.js";
import { loadPoints } from "../lib/task-points.js";
import { OTHER_JOBS, loadTasks, maySeeTasks, queueName, sortTasks, span, taskHref } from "../lib/tasks.js";
import { attention, loadCluster } from "../ui/attention.js";
import { countedSince, spanChoices } from "../ui/chart.js";
import { TASK_PROBLEMS, taskFindings } from "../ui/problems.js";
import { subscriptionKey } from "../ui/subscription-table.js";
import { pager, searchBox, skipped } from "../ui/table.js";
import { tasksHeader, tasksRefused } from "../ui/task-header.js";
import { taskTable } from "../ui/task-table.js";
import { card, choices, empty, link, stats } from "../ui/widgets.js";

/** @import { Entry } from "../ui/problems.js" */
/** @import { Cluster, Int, Overview, Task, View, Visit } from "../types.js" */

/** The number of tasks on a page. */
const ROWS = 50;
/** The number of troubled tasks that the summary names. */
const NAMES_SHOWN = 5;
const ORDERS = { problems: "Problems first", slowest: "Slowest", failed: "Most failing", waiting: "Longest waiting" };

/** @type {(visit: Visit) => Promise<View>} */
export async function tasksPage(visit) {
  const { query, signal } = visit;
  if (!maySeeTasks()) return tasksRefused("tasks");
  /** @type {[Task[], Overview, Cluster | null]} */
  const [all, overview, cluster] = await Promise.all([
    loadTasks(visit, query),
    get("overview", { limit: 0 }, signal),
    loadCluster(signal),
  ]);
  const queues = new Set(all.map(queueName));
  const showsQueue = queues.size > 1;
  // The table lacks the queues that were not chosen, and those with which no worker has registered.
  const elsewhere = overview.attention.filter((sub) => !queues.has(subscriptionKey(sub)));
  const text = (query.search ?? "").toLowerCase();
  const isMatch = (/** @type {Task} */ task) =>
    [task.task ?? OTHER_JOBS, showsQueue ? queueName(task) : ""].some((name) => name.toLowerCase().includes(text));
  const matches = sortTasks(all.filter(isMatch), query.sort);
  const shown = matches.slice(skipped(), skipped() + ROWS);
  await loadPoints(shown);
  const orders = Object.entries(ORDERS).map(([sort, label]) => ({
    label,
    href: hrefWith({ sort: sort === "problems" ? null : sort, skip: null }),
    isCurrent: sort === (query.sort ?? "problems"),
  }));
  const tools = [choices("Order", orders), searchBox("Search tasks")];
  const list = matches.length > 0 ? [taskTable(shown, { showsQueue }), pager(matches.length, ROWS)] : nothing(all);
  const content = [
    tasksHeader("tasks", spanChoices()),
    attention(overview, cluster, [...summary(all), ...elsewhere.flatMap(taskFindings)]),
    totals(all, query),
    countedSince(all[0]?.counted_since),
    card("All tasks", { tools, isFlush: true }, list),
  ];
  return { title: "Tasks", content };
}

/**
 * Returns one finding for all tasks with problems. The table has the details, and should stay in view.
 * @type {(tasks: Task[]) => Entry[]}
 */
function summary(tasks) {
  const troubled = sortTasks(tasks.filter(({ problems }) => problems.length > 0));
  if (troubled.length === 0) return [];
  const labelOf = (/** @type {Task} */ task) => TASK_PROBLEMS[task.problems[0].kind].label.toLowerCase();
  const names = troubled.slice(0, NAMES_SHOWN).map((task) => `${task.task ?? OTHER_JOBS} (${labelOf(task)})`);
  const more = troubled.length - names.length;
  return [
    {
      tone: TASK_PROBLEMS[troubled[0].problems[0].kind].tone,
      label: "Task problems",
      subject: plural(troubled.length, "task"),
      text: `${names.join(", ")}${more > 0 ? ` and ${count(more)} more` : ""}.`,
      href: troubled.length === 1 ? taskHref(troubled[0]) : "#/overview?attention=all",
    },
  ];
}

/** @type {(tasks: Task[], queue: Record<string, string>) => HTMLElement} */
function totals(tasks, { topic, subscription }) {
  const sum = (/** @type {(task: Task) => Int} */ of) => tasks.reduce((total, task) => total + Number(of(task)), 0);
  const sorted = (/** @type {string} */ sort) => hrefWith({ sort, skip: null });
  const period = span() === "day" ? "24h" : "1h";
  const failed = sum(({ recent }) => recent.failed);
  const dead = sum((task) => task.dead);
  return stats([
    { label: "Tasks", value: count(sum(({ task }) => Number(task !== null))) },
    { label: `Succeeded (${period})`, value: count(sum(({ recent }) => recent.acked)), href: sorted("succeeded") },
    { label: `Failed (${period})`, value: count(failed), href: sorted("failed") },
    { label: "Ready", value: count(sum((task) => task.ready)), href: sorted("ready") },
    { label: "Running", value: count(sum((task) => task.running)), href: href(["running"], { topic, subscription }) },
    { label: "Dead letters", value: count(dead), href: sorted("dead"), tone: dead > 0 && "bad" },
  ]);
}

/** @param {Task[]} all */
function nothing(all) {
  if (all.length > 0) return empty("No task matches");
  return empty(
    "No tasks yet",
    h("p", {}, "They appear once a worker has registered them. The ", link("#/overview", "overview"), " has the rest."),
  );
}

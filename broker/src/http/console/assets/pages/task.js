// One task: its problems, its counts and charts, its running jobs, its workers, its schedules and its limits.

import { sendJob } from "../actions/send-job.js";
import { giveUp, limitTask, pauseTask, resumeTask } from "../actions/task.js";
import { get, getPage } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { count, duration } from "../lib/format.js";
import { href } from "../lib/location.js";
import { allows, offers } from "../lib/session.js";
import { OTHER_JOBS, jobsHref, loadTask, queueHref, queueName } from "../lib/tasks.js";
import { taskCharts } from "../ui/chart.js";
import { jobsCard } from "../ui/job-table.js";
import { finding, ownProblems, taskBadges } from "../ui/problems.js";
import { lastJob, timing } from "../ui/schedule-parts.js";
import { loadActivity, loadJobs } from "../ui/subscription-header.js";
import { table, tableFooter } from "../ui/table.js";
import { alertCard, controllable, failureCard, limitsCard, noWorkersNotice, problemNotice } from "../ui/task-cards.js";
import { taskHeader, tasksRefused } from "../ui/task-header.js";
import { taskJobsCard } from "../ui/task-jobs.js";
import { button, card, empty, link, muted, notice, stats, time } from "../ui/widgets.js";
import { runningTable, workerTable } from "../ui/worker-tables.js";

/** @import { Query } from "../lib/api.js" */
/** @import { TaskName } from "../lib/tasks.js" */
/** @import { Activity, Job, RunningPage, Schedule, Task, View, Visit, WorkerPage } from "../types.js" */

/** The number of running jobs, of workers and of schedules that the page lists. */
const ROWS = 10;
/** The number of a queue's running jobs among which those without a task are looked for. */
const RUNNING_MAX = 1_000;
/** The problems of a queue that hold up each of its tasks. */
const QUEUE_PROBLEMS = ["breaker_open", "paused", "no_consumers", "stalled"];

/** @type {(visit: Visit, topic: string, subscription: string, task?: string) => Promise<View>} */
export async function taskPage(visit, topic, subscription, named) {
  if (!allows("read", topic) && !allows("consume", topic)) return tasksRefused("tasks");
  const { signal } = visit;
  const name = { topic, subscription, task: named ?? null };
  const title = named ?? OTHER_JOBS;
  /** @type {[Task | null, Activity, RunningPage, WorkerPage, Schedule[], Job[]]} */
  const [task, sub, running, workers, schedules, jobs] = await Promise.all([
    loadTask(name, signal),
    loadActivity(visit, topic, subscription),
    get("running", { ...name, limit: named === undefined ? RUNNING_MAX : ROWS }, signal),
    get("workers", { ...name, limit: ROWS }, signal),
    loadSchedules(name, signal),
    loadJobs(visit, topic, subscription, named ?? ""),
  ]);
  if (!task) {
    // A consumer that does not register has reported the task, and the queue's page explains why.
    if (sub.task_problems.some((problem) => problem.task === named)) location.replace(queueHref(name));
    const why = "A queue knows the tasks that its workers have registered, and those of its recent jobs.";
    return {
      title,
      content: [taskHeader(name, ""), notice("info", `${queueName(name)} knows no such task.`, h("p", {}, why))],
    };
  }
  const own = controllable(task);
  const buttons = own && [
    task.paused ? button("Resume", () => resumeTask(own), "primary") : button("Pause", () => pauseTask(own)),
    button("Limit", () => limitTask(own)),
    button("Give up failing jobs", () => giveUp(own)),
  ];
  const send =
    named !== undefined && offers("publish", topic) && button("Send a job", () => sendJob({ ...task, task: named }));
  const note = named === undefined && "The jobs that name no task, and those of tasks beyond the limit on names.";
  const content = [
    taskHeader(name, "", { badges: taskBadges(task), note, buttons: [send, buttons] }),
    queueNotices(sub),
    noWorkersNotice(task),
    task.problems.map((problem) => problemNotice(task, problem)),
    counts(task),
    taskJobsCard(task),
    jobsCard(jobs.filter((job) => job.state === "running")),
    failureCard(task),
    taskCharts(task),
    runningCard(task, running),
    schedules.length > 0 && schedulesCard(topic, schedules),
    workersCard(task, workers),
    h("div.columns", { "data-key": "columns" }, h("div", {}, limitsCard(task, sub)), h("div", {}, alertCard(task))),
  ];
  return { title, content };
}

/** @type {(name: TaskName, signal: AbortSignal) => Promise<Schedule[]>} */
async function loadSchedules({ topic, task }, signal) {
  const found = [];
  for (let query = /** @type {Query | null} */ (allows("read", topic) ? {} : null); query;) {
    const { items, next } = await getPage("schedules", { ...query, topic }, signal);
    found.push(.../** @type {Schedule[]} */ (items).filter((one) => one.task === task));
    query = next;
  }
  return found;
}

/** @param {Activity} sub */
const queueNotices = (sub) =>
  ownProblems(sub)
    .filter((problem) => QUEUE_PROBLEMS.includes(problem))
    .map((problem) => {
      const { tone, text, href: target } = finding(sub, problem);
      return notice(tone, "Its whole queue is held up.", h("p", {}, text, " ", link(target, "Open the queue")));
    });

/** @param {Task} task */
function counts(task) {
  const listing = (/** @type {string} */ state) => jobsHref(task, "messages", { state });
  return stats([
    { label: "Ready", value: count(task.ready), href: listing("ready") },
    { label: "Oldest ready", value: task.oldest_ready_ms === null ? "–" : duration(task.oldest_ready_ms) },
    { label: "Running", value: count(task.running), href: listing("leased") },
    { label: "Retrying", value: count(task.retrying), href: listing("retrying") },
    { label: "Delayed", value: count(task.delayed), href: listing("delayed") },
    {
      label: "Dead letters",
      value: count(task.dead),
      href: allows("read", task.topic) && jobsHref(task, "dead"),
      tone: Number(task.dead) > 0 && "bad",
    },
  ]);
}

/** @type {(task: Task, page: RunningPage) => HTMLElement | false} */
function runningCard({ topic, subscription, task, running }, page) {
  const jobs = page.jobs.filter((job) => job.task === task).slice(0, ROWS);
  const more = tableFooter(`The ${count(jobs.length)} of ${count(running)} that have run longest`, [
    ["Show all", href(["running"], { topic, subscription, task })],
  ]);
  const list = runningTable(jobs, { showsTask: false });
  return (
    jobs.length > 0 && card("Running", { isFlush: true }, list, jobs.length === ROWS && Number(running) > ROWS && more)
  );
}

/** @type {(task: Task, page: WorkerPage) => HTMLElement} */
function workersCard({ topic, subscription, task, workers: all }, { workers, total }) {
  const more = tableFooter(`${count(workers.length)} of ${count(total)}`, [
    ["Show all", href(["workers"], { topic, subscription, task })],
  ]);
  const none = all > 0 ? "Only consumers that take every task serve this one" : "No live worker has this task";
  const list = workers.length > 0 ? workerTable(workers, { showsTasks: false }) : empty(none);
  return card("Workers", { isFlush: true }, list, Number(total) > workers.length && more);
}

/** @type {(topic: string, schedules: Schedule[]) => HTMLElement} */
function schedulesCard(topic, schedules) {
  const list = table(schedules.slice(0, ROWS), (one) => one.name, [
    { label: "Name", kind: "main", cell: (one) => link(href(["schedules", one.name]), one.name) },
    { label: "When", cell: timing },
    { label: "Last job", kind: "text", cell: lastJob },
    { label: "Next", kind: "number", cell: (one) => (one.paused ? muted("paused") : time(one.next_at)) },
  ]);
  const more = tableFooter(`${ROWS} of ${count(schedules.length)}`, [["Show all", href(["schedules"], { topic })]]);
  return card("Schedules", { isFlush: true }, list, schedules.length > ROWS && more);
}

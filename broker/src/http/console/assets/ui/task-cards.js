// The parts of a task's page that are only about the task itself: its problems, its last failure and its limits.

import { retryFailures } from "../actions/task-jobs.js";
import { giveUp, limitTask, resetLimits, resumeTask } from "../actions/task.js";
import { h } from "../lib/dom.js";
import { count, duration, localTime, now, plural, relative } from "../lib/format.js";
import { href } from "../lib/location.js";
import { allows, offers } from "../lib/session.js";
import { TASK } from "../lib/settings-table.js";
import { taskSettingText } from "../lib/settings.js";
import {
  ATTEMPTS_UNLIMITED,
  FAILING_FOR,
  jobsHref,
  lacksWorkers,
  markedIfCut,
  queueHref,
  queueName,
} from "../lib/tasks.js";
import { taskFinding } from "./problems.js";
import { actions, badge, button, card, copyable, errorBox, facts, link, muted, notice, time } from "./widgets.js";

/** @import { NamedTask } from "../actions/task.js" */
/** @import { Child } from "../lib/dom.js" */
/** @import { Activity, Task, TaskProblem } from "../types.js" */

/**
 * Returns the task if the console should offer to change it.
 * @type {(task: Task) => NamedTask | false}
 */
export const controllable = (task) => task.task !== null && offers("admin", task.topic) && { ...task, task: task.task };

/** @param {Task} task */
export function noWorkersNotice(task) {
  if (!lacksWorkers(task)) return null;
  const text = `It has ${plural(task.ready, "ready job")}, but no live worker has registered it.`;
  const box = notice("warn", text, h("p", {}, "Start a worker. The jobs lose no attempts while they wait."));
  box.dataset.key = "no_workers";
  return box;
}

/** @type {(task: Task, problem: TaskProblem) => HTMLElement} */
export function problemNotice(task, problem) {
  const { tone, text, error } = taskFinding(problem);
  const [advice, ...means] = remedy(task, problem);
  // A failure's error has a card of its own.
  const reason = problem.kind === "no_handler" && error && errorBox(error);
  const box = notice(tone, text, reason, h("p", {}, advice), actions(means));
  box.dataset.key = problem.kind;
  return box;
}

/**
 * Returns what to do about a problem, and the buttons and links for it.
 * @type {(task: Task, problem: TaskProblem) => Child[]}
 */
function remedy(task, { kind }) {
  const own = controllable(task);
  const open = (/** @type {string} */ label, /** @type {string} */ target) =>
    h("a.button.small", { href: target }, label);
  const { topic, subscription, outage } = task;
  switch (kind) {
    case "outage": {
      const isFree = outage && Date.parse(outage.free_until) > now();
      const cost = isFree
        ? `Failures cost no attempts for at least ${duration(Date.parse(outage.free_until) - now())}.`
        : "It has lasted so long that failures may cost attempts again.";
      const probe =
        outage && Date.parse(outage.probe_at) > now() + 1_000 ? `, the next retry ${relative(outage.probe_at)}` : "";
      return [
        `Repair what it depends on. Only a few jobs are tried${probe}, and one success ends the outage. ${cost}`,
        own && !task.paused && button("End the outage now", () => resumeTask(own), "small"),
      ];
    }
    case "failing":
      return [
        "Each failure costs a job an attempt. Pausing the task saves the attempts that are left, until the cause is fixed.",
        Number(task.retrying) > 0 && open("See the waiting retries", jobsHref(task, "messages", { state: "retrying" })),
      ];
    case "failing_jobs":
      return [
        "They have had outage errors, and are still being retried. Repair what they depend on. If they can never succeed, give them up, which makes them dead letters.",
        open("See the failing jobs", jobsHref(task, "messages", { failing_for: FAILING_FOR })),
        own && button("Give them up", () => giveUp(own), "small"),
      ];
    case "no_handler":
      return [
        "Deploy a worker that can run these jobs, or cancel them and delete any schedule of the task. They lose no attempts while they wait.",
        open("See the workers", href(["workers"], { topic, subscription })),
        open("See the jobs", jobsHref(task, "messages")),
      ];
    case "not_finishing":
      return [
        "Its jobs release themselves instead of finishing. Check what they wait for, such as a quota, or cancel them.",
        open("See the jobs", jobsHref(task, "messages")),
      ];
    case "late":
      return [
        `${ownLimits(task)} Repair any other problem that holds its jobs. Otherwise add workers, raise the limits, or cancel the jobs that are no longer needed.`,
        open("See the ready jobs", jobsHref(task, "messages", { state: "ready" })),
        open("See the workers", href(["workers"], { topic, subscription })),
      ];
    case "new_dead_letters":
      return [
        "Dead jobs are kept. Fix the cause, and then retry them.",
        allows("read", topic) && open("See the dead letters", jobsHref(task, "dead")),
        own && button("Retry them", () => retryFailures(own), "small"),
      ];
    default:
      return ["Its jobs are kept, and start when it is resumed."];
  }
}

/** @param {Task} task */
function ownLimits({ rate, max_in_flight: running }) {
  const limits = [rate && `a rate of ${rate}`, running !== null && plural(running, "running job")].filter(Boolean);
  return limits.length > 0 ? `It is limited to ${limits.join(" and ")}.` : "It has no limits of its own.";
}

/** @param {Task} task */
export function failureCard(task) {
  const { last_failure: failure, failing_since: since, failures_in_a_row: streak } = task;
  if (!failure) return null;
  // A failure always has a text, until that is erased with its job.
  const job = failure.error && link(queueHref(task, ["messages", failure.offset]), "Open the job");
  return card(
    "Last failure",
    { tools: job },
    failure.error ? errorBox(markedIfCut(failure.error)) : muted("Its job has been removed, and with it the error."),
    facts([
      ["When", [time(failure.at), failure.code !== 0 && `, with code ${failure.code}`]],
      ["Failing since", since && `${localTime(since)}, ${plural(streak, "attempt")} in a row`],
      ["Last success", task.last_success_at ? time(task.last_success_at) : muted("none known")],
    ]),
  );
}

/** @type {(task: Task, sub: Activity) => HTMLElement} */
export function limitsCard(task, { config }) {
  const own = controllable(task);
  const source = (/** @type {string} */ name) =>
    task.overridden.includes(name) && [" ", badge("set by an operator", "warn")];
  const rate = task.rate === null ? muted("no limit") : `${task.rate}, in bursts of up to ${count(task.burst ?? 1)}`;
  /** @type {[string, Child][]} */
  const others = TASK.filter((one) => one.overriddenAs !== "rate").map((one) => [
    one.label,
    [taskSettingText(one, task) || muted("no limit"), source(one.overriddenAs)],
  ]);
  const attempts = task.max_attempts ?? config.max_attempts;
  const isCapped = attempts === config.max_attempts;
  const tools = own && [
    task.overridden.length > 0 && button("Reset limits", () => resetLimits(own), "small"),
    button("Set limits", () => limitTask(own), "small"),
  ];
  return card(
    "Limits and retries",
    { tools },
    facts([
      ["Rate", [rate, source("rate")]],
      ...others,
      [
        "Attempts",
        attempts === ATTEMPTS_UNLIMITED
          ? muted("no worker has stated a limit")
          : [count(attempts), muted(isCapped ? ", the most that its queue allows" : ", unless a send chooses its own")],
      ],
      ["Wait before a retry", backoff(task, config.backoff)],
      ["Queue", link(queueHref(task), queueName(task))],
    ]),
  );
}

/** @type {(task: Task, queue: Activity["config"]["backoff"]) => string} */
function backoff({ backoff_initial_ms: initial, backoff_max_ms: max }, { exponential, fixed, list }) {
  const firstMs = initial ?? exponential?.initial_ms;
  const longestMs = max ?? exponential?.max_ms;
  if (firstMs === undefined) return (list?.waits_ms ?? [fixed?.wait_ms ?? 0]).map(duration).join(", ");
  return `${duration(firstMs)} at first${longestMs === undefined ? "" : `, and at most ${duration(longestMs)}`}`;
}

/** @param {Task} task */
export function alertCard({ topic, subscription, task }) {
  if (task === null) return null;
  // A JSON string is also one of PromQL.
  const labels = Object.entries({ topic, subscription, task })
    .map(([name, value]) => `${name}=${JSON.stringify(value)}`)
    .join(", ");
  const unserved = `millpond_task_oldest_ready_age_seconds{${labels}} > 60 and millpond_task_workers == 0`;
  return card(
    "Alert on this task",
    {},
    h(
      "p.muted",
      {},
      "In Prometheus, this expression has a result while the task has any problem but a pause, or has no worker for a job that has waited a minute.",
    ),
    copyable(`millpond_task_problem{${labels}, problem!="paused"} or (${unserved})`),
  );
}

// Pauses, resumes and limits one task, and retries its failed jobs.

import { call, subscriptionPath } from "../lib/api.js";
import { command } from "../lib/command.js";
import { parseCount, plural } from "../lib/format.js";
import { queueName, taskFilter } from "../lib/tasks.js";
import { openAction } from "../ui/dialog.js";
import { RATE_FIELD, matchCounter } from "./matches.js";

/** @import { Flags } from "../lib/command.js" */
/** @import { Values } from "../ui/form.js" */
/** @import { Task } from "../types.js" */
/** @typedef {ReturnType<typeof matchCounter>} Counter */
/** @typedef {Task & {task: string}} NamedTask */

/** @type {(verb: string, task: NamedTask, flags?: Flags) => string} */
const taskCommand = (verb, task, flags) => command(`task ${verb}`, [task.task], { queue: queueName(task), ...flags });

/** @type {(task: Task, ...rest: string[]) => string} */
const pathOf = ({ topic, subscription: name }, ...rest) => subscriptionPath({ topic, name }, ...rest);

/** @type {(task: NamedTask, change: object) => Promise<Task>} */
const control = (task, change) =>
  call("POST", pathOf(task, "tasks", "control"), { body: { task: task.task, ...change } });

/** @param {NamedTask} task */
export function pauseTask(task) {
  openAction({
    title: `Pause ${task.task}`,
    intro: "Its jobs wait until you resume it, and none is lost. Running jobs finish, and other tasks go on.",
    confirm: "Pause",
    command: () => taskCommand("pause", task),
    run: () => control(task, { paused: true }).then(() => `Paused ${task.task}.`),
  });
}

/** @param {NamedTask} task */
export function resumeTask(task) {
  const breaker = task.outage ? " This closes its circuit breaker, which opens again if the outage goes on." : "";
  openAction({
    title: `Resume ${task.task}`,
    intro: `Its jobs start again, with ${plural(task.ready, "job")} ready.${breaker}`,
    confirm: "Resume",
    command: () => taskCommand("resume", task),
    run: () => control(task, { paused: false }).then(() => `Resumed ${task.task}.`),
  });
}

/** @param {NamedTask} task */
export function limitTask(task) {
  const before = { rate: task.rate ?? "", max_in_flight: `${task.max_in_flight ?? ""}` };
  /** Returns only what was edited, so that the other limit goes on following the code. */
  const changes = (/** @type {Values} */ { rate, burst, max_in_flight: most }) => ({
    rate: rate !== before.rate || burst ? rate || "none" : undefined,
    burst: burst || undefined,
    most: most !== before.max_in_flight ? most || "none" : undefined,
  });
  openAction({
    title: `Limit ${task.task}`,
    intro: "A limit holds across all workers. It replaces the one in the code until you reset it.",
    confirm: "Save",
    fields: [
      { name: "rate", label: "Rate", value: before.rate, placeholder: "no limit; or such as 10/s", isHalf: true },
      { name: "burst", label: "Burst", placeholder: "one second of the rate", isHalf: true },
      { name: "max_in_flight", label: "Max running at once", value: before.max_in_flight, placeholder: "no limit" },
    ],
    command(entered) {
      const { rate, burst, most } = changes(entered);
      return rate || most ? taskCommand("limit", task, { rate, burst, "max-in-flight": most }) : "";
    },
    async run(entered) {
      const { rate, burst, most } = changes(entered);
      if (!rate && !most) return "Nothing was changed.";
      await control(task, {
        rate,
        burst: burst && parseCount(burst, "the burst"),
        max_in_flight: most && most !== "none" ? parseCount(most, "the number of running jobs") : most,
      });
      return `Saved the limits of ${task.task}.`;
    },
  });
}

/** @param {NamedTask} task */
export function resetLimits(task) {
  openAction({
    title: `Reset the limits of ${task.task}`,
    intro: "The rate and the concurrency in its code apply again. Where the code has none, there is no limit.",
    confirm: "Reset",
    command: () => taskCommand("limit", task, { reset: true }),
    run: () => control(task, { reset: true }).then(() => `Reset the limits of ${task.task}.`),
  });
}

/** @param {NamedTask} task */
export function retryFailures(task) {
  /** @type {(list: string, edit: object) => {path: string, body: object, count: Counter, limit: number}} */
  const part = (list, edit) => {
    const [path, body] = [pathOf(task, list, "jobs"), { ...edit, filter: [taskFilter(task.task)] }];
    return { path, body, count: matchCounter(path, body), limit: 0 };
  };
  const dead = part("dead", { action: "redrive" });
  const retrying = part("messages", { action: "run_now", state: "retrying" });
  const label = "Also run the jobs that wait for a retry now";
  openAction({
    title: `Retry the failures of ${task.task}`,
    intro: "Its dead letters are delivered again, with attempts reset.",
    confirm: "Retry",
    fields: [{ name: "waiting", label, type: "checkbox", value: Number(task.dead) > 0 ? "" : "on" }, RATE_FIELD],
    command: ({ waiting, rate }) => taskCommand("retry", task, { waiting: Boolean(waiting), rate: rate || null }),
    async preview({ waiting }, work) {
      const { matched, skipped } = await dead.count(work);
      [dead.limit, retrying.limit] = [matched, waiting ? (await retrying.count(work)).matched : 0];
      const total = dead.limit + retrying.limit;
      const sentences = [
        `${plural(dead.limit, "dead letter")}${waiting ? ` and ${plural(retrying.limit, "waiting job")}` : ""} will be retried.`,
        skipped > 0 && `${plural(skipped, "other")} will stay dead: handled, or the topic is full.`,
        total > 0 && task.paused && "They wait until the task is resumed.",
        total > 0 && task.outage && "They wait until its outage ends.",
      ];
      const text = sentences.filter(Boolean).join(" ");
      return { text, confirm: `Retry ${plural(total, "job")}`, isPointless: total === 0 };
    },
    async run({ rate }) {
      const total = dead.limit + retrying.limit;
      // The waiting jobs go first, so that a redriven job that fails again is not taken for one.
      for (const one of [retrying, dead].filter(({ limit }) => limit > 0)) {
        await call("POST", one.path, { body: { ...one.body, limit: one.limit, rate: rate || undefined } });
        // If the other request fails, a second press must not repeat this one.
        one.limit = 0;
      }
      return `Retrying ${plural(total, "job")} of ${task.task}.`;
    },
  });
}

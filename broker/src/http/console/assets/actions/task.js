// Pauses, resumes and limits one task, and gives up its failing jobs.

import { call } from "../lib/api.js";
import { command } from "../lib/command.js";
import { parseCount, plural } from "../lib/format.js";
import { TASK } from "../lib/settings-table.js";
import { flagsOf, taskSettingText } from "../lib/settings.js";
import { queuePath } from "../lib/task-jobs.js";
import { FAILING_FOR, queueName, taskFilter } from "../lib/tasks.js";
import { openAction } from "../ui/dialog.js";
import { matchCounter } from "./matches.js";

/** @import { Flags } from "../lib/command.js" */
/** @import { Values } from "../ui/form.js" */
/** @import { Task } from "../types.js" */
/** @typedef {Task & {task: string}} NamedTask */

/** @type {(verb: string, task: NamedTask, flags?: Flags) => string} */
const taskCommand = (verb, task, flags) => command(`task ${verb}`, [task.task], { queue: queueName(task), ...flags });

/** @type {(task: NamedTask, change: object) => Promise<Task>} */
const control = (task, change) =>
  call("POST", queuePath(task, "tasks", "control"), { body: { task: task.task, ...change } });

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
  const before = Object.fromEntries(TASK.map((one) => [one.name, taskSettingText(one, task)]));
  // A burst of one second's worth goes on following the rate. Any other stays, and so does the cautious one of 1.
  const followsRate = Number(task.burst) > 1 && Math.abs(Number(task.burst) - Number(task.rate_per_day) / 86_400) < 1;
  if (followsRate) before.burst = "";
  /** Returns only what was edited, so that the other settings go on following the code. */
  const changes = (/** @type {Values} */ entered) => {
    const edited = TASK.filter(({ name }) => entered[name] !== before[name]).map((one) => one.overriddenAs);
    const given = TASK.filter((one) => edited.includes(one.overriddenAs) && (entered[one.name] || one.takesNone));
    // Without a rate, the burst that the field began with has no meaning.
    const isOrphan = (/** @type {string} */ name) =>
      name === "burst" && !entered.rate && entered.burst === before.burst;
    return given.filter(({ name }) => !isOrphan(name)).map((one) => ({ ...one, text: entered[one.name] || "none" }));
  };
  openAction({
    title: `Limit ${task.task}`,
    intro: "A limit holds across all workers. It replaces the one in the code until you reset it.",
    confirm: "Save",
    fields: TASK.map(({ name, label, help, takesNone }) => ({
      name,
      label,
      value: before[name],
      placeholder: takesNone ? "no limit" : name === "burst" ? "one second's worth of the rate" : "",
      hint: help,
    })),
    command(entered) {
      const flags = changes(entered).map(({ name, text }) => [name, text]);
      return flags.length > 0 ? taskCommand("limit", task, flagsOf(Object.fromEntries(flags))) : "";
    },
    async run(entered) {
      const fields = changes(entered).map(({ name, kind, label, text }) => [
        name,
        kind === "number" && text !== "none" ? parseCount(text, `the ${label.toLowerCase()}`) : text,
      ]);
      if (fields.length === 0) return "Nothing was changed.";
      await control(task, Object.fromEntries(fields));
      return `Saved the limits of ${task.task}.`;
    },
  });
}

/** @param {NamedTask} task */
export function resetLimits(task) {
  openAction({
    title: `Reset the limits of ${task.task}`,
    intro: "The settings in its code apply again. Where the code has none, the defaults do.",
    confirm: "Reset",
    command: () => taskCommand("limit", task, { reset: true }),
    run: () => control(task, { reset: true }).then(() => `Reset the limits of ${task.task}.`),
  });
}

/** @param {NamedTask} task */
export function giveUp(task) {
  const path = queuePath(task, "messages", "jobs");
  const bodyOf = (/** @type {Values} */ { age }) => ({
    action: "dead_letter",
    running: true,
    failing_for: age || FAILING_FOR,
    filter: [taskFilter(task.task)],
  });
  let limit = 0;
  openAction({
    title: `Give up the failing jobs of ${task.task}`,
    intro:
      "Jobs that keep failing with outage errors become dead letters, even if they are running. They keep their errors, and you can retry them later.",
    confirm: "Give up",
    isDestructive: true,
    fields: [
      { name: "age", label: "Failing for at least", value: FAILING_FOR, placeholder: FAILING_FOR, isHalf: true },
    ],
    command: ({ age }) => taskCommand("give-up", task, { "failing-for": age || null }),
    async preview(entered, work) {
      limit = (await matchCounter(path, bodyOf(entered))(work)).matched;
      const jobs = plural(limit, "job");
      const caution = limit > 0 && task.outage ? " The task has an outage, so they may succeed once that ends." : "";
      return { text: `${jobs} will be dead-lettered.${caution}`, confirm: `Give up ${jobs}`, isPointless: limit === 0 };
    },
    async run(entered) {
      await call("POST", path, { body: { ...bodyOf(entered), limit } });
      return `Giving up ${plural(limit, "job")} of ${task.task}.`;
    },
  });
}

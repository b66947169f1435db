// Pauses, resumes and limits one task, and gives up its failing jobs.

import { call } from "../lib/api.js";
import { command } from "../lib/command.js";
import { parseCount, plural } from "../lib/format.js";
import { TASK } from "../lib/settings-table.js";
import { flagsOf, taskSettingText } from "../lib/settings.js";
import { queuePath } from "../lib/task-jobs.js";
import { FAILING_FOR, loadTask, queueName, taskFilter } from "../lib/tasks.js";
import { openAction, openEdit } from "../ui/dialog.js";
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
  // The broker takes a rate only together with its burst, so the one that was not edited is read again.
  let stored = limitTexts(task);
  const refresh = async (/** @type {AbortSignal} */ signal) => {
    stored = limitTexts((await loadTask(task, signal)) ?? task);
  };
  const changes = (/** @type {Values} */ edits) => {
    // Without a rate, the stored burst has no meaning.
    /** @type {Values} */
    const texts = { ...stored, ...(edits.rate === "" && { burst: "" }), ...edits };
    const edited = TASK.filter(({ name }) => name in edits).map((one) => one.overriddenAs);
    const given = TASK.filter((one) => edited.includes(one.overriddenAs) && (texts[one.name] || one.takesNone));
    return given.map((one) => ({ ...one, text: texts[one.name] || "none" }));
  };
  openEdit({
    title: `Limit ${task.task}`,
    intro: "A limit holds across all workers. It replaces the one in the code until you reset it.",
    fields: TASK.map(({ name, label, help, takesNone }) => ({
      name,
      label,
      value: stored[name],
      placeholder: takesNone ? "no limit" : name === "burst" ? "one second's worth of the rate" : "",
      hint: help,
    })),
    command(edits) {
      const flags = changes(edits).map(({ name, text }) => [name, text]);
      return flags.length > 0 ? taskCommand("limit", task, flagsOf(Object.fromEntries(flags))) : "";
    },
    async preview(edits, { signal }) {
      await refresh(signal);
      const sentences = changes(edits).map(({ label, text }) => `${label}: ${text}.`);
      return { text: sentences.join(" ") || "An empty field changes nothing.", isPointless: sentences.length === 0 };
    },
    async run(edits, { signal }) {
      await refresh(signal);
      const fields = changes(edits).map(({ name, kind, label, text }) => [
        name,
        kind === "number" && text !== "none" ? parseCount(text, `the ${label.toLowerCase()}`) : text,
      ]);
      await control(task, Object.fromEntries(fields));
      return `Saved the limits of ${task.task}.`;
    },
  });
}

/** @type {(task: Task) => Values} */
function limitTexts(task) {
  const texts = Object.fromEntries(TASK.map((one) => [one.name, taskSettingText(one, task)]));
  // A burst of one second's worth goes on following the rate. Any other stays, and so does the cautious one of 1.
  const followsRate = Number(task.burst) > 1 && Math.abs(Number(task.burst) - Number(task.rate_per_day) / 86_400) < 1;
  return followsRate ? { ...texts, burst: "" } : texts;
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

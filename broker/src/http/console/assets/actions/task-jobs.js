// Retries, cancels and removes the jobs of one task by state and time.

import { command, unlessInvalid } from "../lib/command.js";
import { count, plural } from "../lib/format.js";
import { reachText } from "../lib/groups.js";
import { OUTCOMES_OF, bulkAction, removeFinished, runAgain } from "../lib/task-jobs.js";
import { queueName, taskFilter } from "../lib/tasks.js";
import { periodOf, periodPhrases, zoneName } from "../lib/times.js";
import { openAction } from "../ui/dialog.js";
import { countAction, countDeadLetters, countHistory, runAll, sum, sumReached } from "./counted-jobs.js";
import { RATE_FIELD } from "./matches.js";

/** @import { Flags } from "../lib/command.js" */
/** @import { Period } from "../lib/times.js" */
/** @import { Field, Values } from "../ui/form.js" */
/** @import { Part } from "./counted-jobs.js" */
/** @import { NamedTask } from "./task.js" */

const FINISHED = { dead: "Dead", succeeded: "Succeeded", cancelled: "Cancelled", removed: "Expired or replaced" };
const RETRIABLE = { ...FINISHED, retrying: "Retrying, by the time they were sent" };
const WAITING = "delayed,retrying,ready";
const UNFINISHED = {
  [WAITING]: "Delayed, retrying or ready",
  delayed: "Delayed",
  retrying: "Retrying",
  ready: "Ready",
  running: "Running",
  [`${WAITING},running`]: "In any unfinished state",
};

/** @type {(task: NamedTask, typed?: Values) => void} */
export function retryFailures(task, typed = {}) {
  const label = "Also run the jobs that wait for a retry now, if they were sent in that period";
  /** @type {Part[]} */
  let parts = [];
  openAction({
    title: `Retry the failures of ${task.task}`,
    intro:
      "Jobs that have ended run again under the same IDs, with attempts reset. So do the dead parts of a follow-up.",
    confirm: "Retry",
    fields: [
      { ...stateField(RETRIABLE, "retried", typed), isHalf: true },
      RATE_FIELD,
      ...periodFields("Ended", typed),
      {
        name: "waiting",
        label,
        type: "checkbox",
        value: (typed.state ?? "dead") === "dead" && Number(task.dead) === 0 ? "on" : "",
      },
    ],
    command: (entered) =>
      entered.state === "retrying"
        ? runNowCommand(task, entered)
        : commandOf("retry", task, entered, {
            state: entered.state !== "dead" && entered.state,
            waiting: Boolean(entered.waiting),
            rate: entered.rate || null,
          }),
    async preview(entered, work) {
      const { state, waiting, rate } = entered;
      const period = periodOf(entered);
      const isDead = state === "dead";
      if (rate && !isDead) throw new Error("a rate applies only to dead jobs; limit the task instead");
      const runNow = bulkAction(task, "messages", { action: "run_now", state: "retrying" }, period);
      const retrying = waiting || state === "retrying" ? [await countAction(runNow, work)] : [];
      const ended = [];
      if (isDead) ended.push(await countAction(bulkAction(task, "dead", { action: "redrive" }, period), work));
      else if (state !== "retrying") ended.push(await countHistory(task, state, period, runAgain, work));
      work.signal.throwIfAborted();
      // The waiting jobs go first, so that a redriven job that fails again is not taken for one.
      parts = [...retrying, ...ended];
      const total = sum(parts);
      const skipped = ended[0]?.skipped ?? 0;
      const kinds = [
        ...ended.map(({ matched }) => plural(matched, isDead ? "dead letter" : `${state} job`)),
        ...retrying.map(({ matched }) => plural(matched, "waiting job")),
      ];
      const sentences = [
        `${kinds.join(" and ")}${during(period)} will be retried.${reachText("retry", sumReached(parts))}`,
        skipped > 0 && `${plural(skipped, "other")} will stay dead: handled, or the topic is full.`,
        total > 0 && task.paused && "They wait until the task is resumed.",
        total > 0 && task.outage && "They wait until its outage ends.",
      ];
      return {
        text: sentences.filter(Boolean).join(" "),
        confirm: `Retry ${plural(total, "job")}`,
        isPointless: total === 0,
        isHarmful: state === "succeeded",
      };
    },
    run: async ({ rate }, work) => `Retrying ${plural(await runAll(parts, work, rate), "job")} of ${task.task}.`,
  });
}

/** @type {(task: NamedTask, typed?: Values) => void} */
export function cancelJobs(task, typed = {}) {
  /** @type {Part[]} */
  let parts = [];
  openAction({
    title: `Cancel jobs of ${task.task}`,
    intro:
      "Only unfinished jobs can be cancelled. They do not run, and leave no dead letter. Workers go on meanwhile, so pause the task if no job may start. " +
      "Cancelling a follow-up also cancels its unfinished parts.",
    confirm: "Cancel jobs",
    isDestructive: true,
    fields: [stateField(UNFINISHED, "cancelled", typed), ...periodFields("Sent", typed)],
    command: (entered) => commandOf("cancel", task, entered, { state: entered.state !== WAITING && entered.state }),
    async preview(entered, work) {
      const states = entered.state.split(",");
      const period = periodOf(entered);
      /** @type {Part[]} */
      const counted = [];
      for (const state of states) {
        const which = state === "running" ? { state: "leased", running: true } : { state };
        counted.push(await countAction(bulkAction(task, "messages", { action: "cancel", ...which }, period), work));
      }
      work.signal.throwIfAborted();
      parts = counted;
      const jobs = plural(sum(parts), "job");
      const each = parts.flatMap(({ matched }, at) => (matched > 0 ? `${count(matched)} ${states[at]}` : []));
      const caution = states.includes("running") ? " The work that a running job has done is not undone." : "";
      return {
        text: `${jobs}${during(period)} will be cancelled${each.length > 0 ? `: ${each.join(", ")}` : ""}.${reachText("cancel", sumReached(parts))}${caution}`,
        confirm: `Cancel ${jobs}`,
        isPointless: sum(parts) === 0,
      };
    },
    run: async (_, work) => `Cancelling ${plural(await runAll(parts, work), "job")} of ${task.task}.`,
  });
}

/** @type {(task: NamedTask, typed?: Values) => void} */
export function removeJobs(task, typed = {}) {
  /** @type {Part[]} */
  let parts = [];
  openAction({
    title: `Remove finished jobs of ${task.task}`,
    intro: "They leave the lists with their arguments, results and errors, and can no longer be retried.",
    confirm: "Remove",
    isDestructive: true,
    fields: [stateField(FINISHED, "removed", typed), ...periodFields("Ended", typed)],
    command: (entered) => commandOf("remove-jobs", task, entered, { state: entered.state }),
    async preview(entered, work) {
      const { state } = entered;
      const period = periodOf(entered);
      // The dead jobs that are already without a dead letter go first, so the later erasure finds only the counted ones.
      const counted = [await countHistory(task, state, period, removeFinished, work)];
      if (!(state in OUTCOMES_OF)) counted.push(await countDeadLetters(task, period, work));
      work.signal.throwIfAborted();
      parts = counted;
      const total = sum(parts);
      return {
        text: `${plural(total, `${state} job`)}${during(period)} will be deleted for good.`,
        confirm: `Remove ${plural(total, "job")}`,
        isPointless: total === 0,
      };
    },
    run: async (_, work) => `Removing ${plural(await runAll(parts, work), "job")} of ${task.task}.`,
  });
}

/**
 * Starts with the state that the user has chosen. If the action does not apply to that, it says so and starts with none.
 * @type {(options: Record<string, string>, done: string, typed: Values) => Field}
 */
function stateField(options, done, { state }) {
  const field = { name: "state", label: "Jobs that are", options, value: state };
  if (state === undefined || state in options) return field;
  const hint = `Jobs that are ${state} cannot be ${done}.`;
  return { ...field, options: { "": "Choose a state", ...options }, value: "", hint, isRequired: true };
}

/** @type {(event: string, typed: Values) => Field[]} */
const periodFields = (event, { since, until }) =>
  [
    { name: "since", label: `${event} since`, value: since, placeholder: "any time", hint: "Such as 14:05 or 2h ago." },
    { name: "until", label: `${event} before`, value: until, placeholder: "now", hint: `In ${zoneName()}.` },
  ].map((one) => ({ ...one, isHalf: true }));

/** @param {Period} period */
const during = (period) =>
  periodPhrases(period)
    .map((phrase) => ` ${phrase}`)
    .join("");

/** @type {(verb: string, task: NamedTask, entered: Values, flags: Flags) => string} */
const commandOf = (verb, task, entered, flags) =>
  unlessInvalid(() => command(`task ${verb}`, [task.task], { queue: queueName(task), ...flags, ...periodOf(entered) }));

/** @type {(task: NamedTask, entered: Values) => string} */
const runNowCommand = ({ topic, subscription, task }, entered) =>
  unlessInvalid(() =>
    command("message run-now", [topic, subscription], {
      all: true,
      state: "retrying",
      filter: taskFilter(task),
      ...periodOf(entered),
    }),
  );

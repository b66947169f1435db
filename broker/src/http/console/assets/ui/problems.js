// Displays the problems that the broker has worded, each with its label and its link. Also says why a message died.

import { duration, plural, relative, sentence } from "../lib/format.js";
import { href as pageHref, subscriptionHref } from "../lib/location.js";
import { OTHER_JOBS, lacksWorkers, markedIfCut, taskHref } from "../lib/tasks.js";
import { badge } from "./widgets.js";

/** @import { Member, Overview, Problem, Row, Task, TaskProblem, Tone } from "../types.js" */
/** @typedef {{tone: Tone, label: string, text: string, error?: string, href: string}} Finding */
/** @typedef {Finding & {subject: string, queue?: string}} Entry A line of "Needs attention". A task's has its queue. */

/** A member that is this many entries behind, or silent for this long, needs attention. */
const LAG_MAX = 1_000;
const SILENT_MS_MAX = 3_000;
/** The number of tasks that a finding names. */
const NAMES_SHOWN = 3;

/** @type {Record<string, string>} */
export const DEATHS = {
  max_attempts: "it failed on every attempt",
  rejected: "it was rejected",
  max_deliveries: "it was delivered too often without being finished",
  max_age: "it outlived the subscription's maximum age",
  expired: "its time to live ran out, or its topic was full",
  undecodable: "a consumer could not decode it",
  damaged: "its stored bytes are corrupt",
};

/** @type {Record<TaskProblem["kind"], {label: string, tone: Tone, inQueue: Problem}>} */
export const TASK_PROBLEMS = {
  outage: { label: "Outage", tone: "bad", inQueue: "breaker_open" },
  failing: { label: "Failing", tone: "bad", inQueue: "failing" },
  failing_jobs: { label: "Failing jobs", tone: "warn", inQueue: "failing" },
  no_handler: { label: "No handler", tone: "warn", inQueue: "no_handler" },
  new_dead_letters: { label: "New dead letters", tone: "bad", inQueue: "new_dead_letters" },
  paused: { label: "Paused", tone: "warn", inQueue: "paused" },
  not_finishing: { label: "Not finishing", tone: "warn", inQueue: "late" },
  late: { label: "Late", tone: "warn", inQueue: "late" },
};

/** @type {Record<Problem, {label: string, tone: Tone, ofTasks?: string}>} */
const PROBLEMS = {
  breaker_open: { label: "Breaker open", tone: "bad", ofTasks: "Task outage" },
  failing: { label: "Failing", tone: "bad", ofTasks: "Task failing" },
  new_dead_letters: { label: "New dead letters", tone: "bad" },
  no_consumers: { label: "No consumers", tone: "warn" },
  no_handler: { label: "No handler", tone: "warn" },
  paused: { label: "Paused", tone: "warn", ofTasks: "Task paused" },
  dropping: { label: "Dropping", tone: "warn" },
  late: { label: "Late", tone: "warn" },
  stalled: { label: "Held back", tone: "warn" },
  dead_letters: { label: "Dead letters", tone: "info" },
};

/** @type {Record<string, {label: string, tone: Tone, advice: string, page: string}>} */
const TOPIC_PROBLEMS = {
  sends_refused: {
    label: "Sends refused",
    tone: "bad",
    advice: "Add workers or cancel jobs to make room, or raise the limit.",
    page: "topics",
  },
  schedule_refused: {
    label: "Schedule refused",
    tone: "bad",
    advice: "Delete unused schedules, and a worker that declares this one will create it.",
    page: "schedules",
  },
  schedule_paused: {
    label: "Schedule paused",
    tone: "warn",
    advice: "Resume it, or if it is not needed, switch it off in the code or delete it.",
    page: "schedules",
  },
};

/** @type {(clause: string, since: string | null) => string} */
const described = (clause, since) => sentence(clause) + (since ? ` That began ${relative(since)}.` : "");

/** @type {(overview: Overview) => Entry[]} */
export const topicFindings = ({ topic_problems: problems }) =>
  problems.map(({ code, topic, schedule, text, since }) => {
    const { label, tone, advice, page } = TOPIC_PROBLEMS[code];
    // A refused schedule has no page of its own.
    const name = code === "sends_refused" ? topic : code === "schedule_paused" && schedule;
    return {
      label,
      tone,
      subject: schedule ?? topic,
      text: `${described(text, since)} ${advice}`,
      href: pageHref(name ? [page, name] : [page]),
    };
  });

/** @param {TaskProblem} problem */
export const taskFinding = ({ kind, summary, quote, since }) => ({
  ...TASK_PROBLEMS[kind],
  text: described(`it ${summary}`, since),
  error: quote ? markedIfCut(quote) : undefined,
});

/** @type {(sub: Row) => Entry[]} */
export const taskFindings = ({ topic, name, task_problems: problems }) =>
  problems.map((problem) => ({
    ...taskFinding(problem),
    subject: problem.task ?? OTHER_JOBS,
    queue: `${topic}/${name}`,
    href: taskHref({ topic, subscription: name, task: problem.task }),
  }));

/** @param {Task} task */
export const taskBadges = (task) => [
  lacksWorkers(task) && badge("No workers", "warn"),
  ...task.problems.map(({ kind }) => badge(TASK_PROBLEMS[kind].label, TASK_PROBLEMS[kind].tone)),
];

/**
 * Returns a subscription's problems, without those that only repeat the problems of its tasks.
 * @param {Row} sub
 */
export function ownProblems(sub) {
  const isRepeated = (/** @type {Problem} */ problem) =>
    tasksWith(sub, problem).length > 0 && !sub.own_problems.some(({ kind }) => kind === problem);
  return sub.problems.filter((problem) => !isRepeated(problem));
}

/**
 * Returns whether a subscription's own breaker is open, rather than that of a task.
 * @param {Row} sub
 */
export const isBreakerOpen = (sub) => Boolean(sub.breaker?.opened_at) && !sub.breaks_by_task;

/** @type {(sub: Row, problem: Problem) => string[]} */
const tasksWith = (sub, problem) =>
  sub.task_problems.filter(({ kind }) => TASK_PROBLEMS[kind].inQueue === problem).map(({ task }) => task ?? OTHER_JOBS);

/** @type {(sub: Row, problem: Problem) => Finding} */
export function finding(sub, problem) {
  const { label, tone, ofTasks = label } = PROBLEMS[problem];
  const href = subscriptionHref(sub, problem.endsWith("dead_letters") ? ["dead"] : []);
  const own = sub.own_problems.find(({ kind }) => kind === problem);
  if (own) {
    const error = problem === "breaker_open" ? sub.breaker?.opened_by?.error : undefined;
    return { tone, label, text: described(`it ${own.text}`, own.since), error, href };
  }
  const names = [...new Set(tasksWith(sub, problem))].map((name) => `“${name}”`);
  const more = names.length > NAMES_SHOWN ? ` and ${names.length - NAMES_SHOWN} more` : "";
  const text =
    names.length > 0
      ? `${label}: ${names.slice(0, NAMES_SHOWN).join(", ")}${more}.`
      : "Some of its tasks have this problem. Their names need the right to read or consume the topic.";
  return { tone, label: ofTasks, text, href };
}

/**
 * Returns the problems that keep a subscription from delivering all its messages.
 * @param {Row} sub
 */
export const stalls = (sub) => sub.problems.filter((problem) => !problem.endsWith("dead_letters"));

/** @param {Row} sub */
export function statusBadge(sub) {
  const [problem] = stalls(sub);
  if (problem) return badge(finding(sub, problem).label, finding(sub, problem).tone);
  return sub.consumed ? badge("Active", "good") : badge("Idle");
}

/**
 * Returns the number of all dead letters, including those of deleted subscriptions.
 * @param {Overview} overview
 */
export const deadTotal = ({ totals, deleted_with_dead: orphans }) =>
  orphans.reduce((sum, sub) => sum + Number(sub.dead), Number(totals.dead));

/**
 * Returns whether one of the broker's warnings is about a member.
 * @type {(member: Member, remarks: string[]) => boolean}
 */
export const isNamed = ({ address }, remarks) =>
  remarks.some((text) => text.startsWith(`member ${address} `) || text.startsWith(`member ${address}:`));

/**
 * Returns what is wrong with a member of the cluster, if anything is.
 * @param {Member} member
 * @returns {Finding | null}
 */
export function memberFinding({ role, lag, silent_ms: silentMs }) {
  const href = "#/cluster";
  if (role === "leader") return null;
  if (silentMs === null || Number(silentMs) > SILENT_MS_MAX) {
    const text = `It has not responded to the leader${silentMs === null ? "" : ` for ${duration(silentMs)}`}.`;
    return { tone: "bad", label: "Unreachable", text, href };
  }
  if (Number(lag) <= LAG_MAX) return null;
  return { tone: "warn", label: "Lagging", text: `It is behind the leader by ${plural(lag, "log write")}.`, href };
}

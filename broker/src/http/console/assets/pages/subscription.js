// A subscription's summary: why it stalls, its counts, its ledger, its consumers, its retry schedule and its settings.

import { deleteSubscription, resume } from "../actions/subscription.js";
import { get, subscriptionPath } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { count, plural, sentence, sinceStart } from "../lib/format.js";
import { current, href, subscriptionHref } from "../lib/location.js";
import { emptyInText, perSecondText } from "../lib/rates.js";
import { allows, leasedWord, offers } from "../lib/session.js";
import { loadPoints } from "../lib/task-points.js";
import { ATTEMPTS_UNLIMITED, loadTasks, sortTasks } from "../lib/tasks.js";
import { activityCharts, loadStats } from "../ui/chart.js";
import { consumerName, ending } from "../ui/fate.js";
import { ledgerCard } from "../ui/ledger.js";
import { finding, isBreakerOpen, ownProblems, stalls } from "../ui/problems.js";
import { retrySchedule } from "../ui/retry-schedule.js";
import { loadActivity, subscriptionHeader } from "../ui/subscription-header.js";
import { settingFacts } from "../ui/subscription-settings.js";
import { table, tableFooter } from "../ui/table.js";
import { taskTable } from "../ui/task-table.js";
import { badge, button, card, empty, errorBox, figure, muted, notice, stats, time } from "../ui/widgets.js";

/** @import { Child } from "../lib/dom.js" */
/** @import { Activity, Problem, Rules, Stats, Task, View, Visit } from "../types.js" */

/** The number of messages that a filter must exclude, without matching any, before it is reported. */
const UNMATCHED_MIN = 20;
/** The consumer name under which the broker takes the messages that it pushes. */
const PUSHER = "push";
/** The libraries' name for the subscription of a queue of tasks. */
const TASK_RUNNER = "run";
/** The number of tasks that the page lists. */
const TASKS_SHOWN = 10;

/** @type {(visit: Visit, topic: string, name: string) => Promise<View>} */
export async function subscriptionPage(visit, topic, name) {
  /** @type {[Activity, {rules: Rules, warnings?: string[]}, Stats]} */
  const [sub, { rules, warnings = [] }, activity] = await Promise.all([
    loadActivity(visit, topic, name),
    get(subscriptionPath({ topic, name }), {}, visit.signal),
    loadStats(visit, { topic, subscription: name }),
  ]);
  const mayBrowse = sub.mode === "queue" && (allows("read", topic) || allows("consume", topic));
  const tasks = mayBrowse ? await loadTasks(visit, { topic, subscription: name }) : [];
  const isByTask = tasks.length > 0 || (name === TASK_RUNNER && sub.config.max_attempts === ATTEMPTS_UNLIMITED);
  const removal =
    offers("admin", topic) && button("Delete subscription", () => deleteSubscription(sub), "small.danger");
  const schedule = sub.mode === "queue" && !isByTask && card("Retry schedule", {}, retrySchedule(sub.config));
  const countedSince = activity.counted_since;
  const settingsCard = card("Settings", { tools: removal }, settingFacts(sub, rules, { isByTask, countedSince }));
  const content = [
    subscriptionHeader(sub, ""),
    rules.description && h("p.muted", {}, rules.description),
    // The table of tasks shows their problems.
    stalls(sub)
      .filter((problem) => tasks.length === 0 || ownProblems(sub).includes(problem))
      .map((problem) => stall(sub, problem, tasks.length > 0)),
    sub.stalled && stalls(sub).length === 0 && notice("info", sentence(`deliveries wait because ${sub.stalled}`)),
    warnings.map((text) => notice("warn", sentence(text))),
    unmatched(sub),
    counts(sub, countedSince),
    rateTiles(sub),
    tasks.length > 0 && (await tasksCard(sub, tasks)),
    activityCharts(activity),
    h(
      "div.columns",
      { "data-key": "columns" },
      h(
        "div",
        {},
        card("Consumers", { isFlush: true }, consumers(sub, rules)),
        priorities(sub),
        schedule && settingsCard,
      ),
      h("div", {}, ledgerCard(sub), schedule || settingsCard),
    ),
  ];
  return { title: `${topic}/${name}`, content };
}

/** @type {(sub: Activity, tasks: Task[]) => Promise<HTMLElement>} */
async function tasksCard({ topic, name: subscription }, tasks) {
  const shown = sortTasks(tasks, current().query.sort).slice(0, TASKS_SHOWN);
  await loadPoints(shown);
  const more = tableFooter(`${count(shown.length)} of ${plural(tasks.length, "task")}`, [
    ["Show all", href(["tasks"], { topic, subscription })],
  ]);
  return card("Tasks", { isFlush: true }, taskTable(shown, { showsQueue: false }), tasks.length > shown.length && more);
}

/** @type {(sub: Activity, problem: Problem, hasTasks: boolean) => HTMLElement} */
function stall(sub, problem, hasTasks) {
  const { tone, text } = finding(sub, problem);
  const isOpen = problem === "breaker_open" && isBreakerOpen(sub);
  const cause = isOpen && sub.breaker?.opened_by;
  const remedy = [
    cause && [
      h(
        "p",
        {},
        `It opened when an attempt ${ending(cause)} on ${consumerName(cause.consumer)}${cause.code ? `, with code ${cause.code}` : ""}${cause.error ? ":" : "."}`,
      ),
      cause.error && errorBox(cause.error),
    ],
    isOpen &&
      h(
        "p",
        {},
        "It closes by itself once probes succeed. Failed probes cost no attempts, until the breaker has been open for too long.",
      ),
    isOpen && offers("admin", sub.topic) && button("Close the breaker now", () => resume(sub), "small"),
    problem === "no_handler" &&
      sub.waiting_tasks.map(({ task, reason }) => h("p.wrapped", {}, h("code", {}, task), `: ${reason}`)),
    problem === "no_handler" && h("p", {}, "The jobs lose no attempts, and run once a worker has the code for them."),
    problem === "dropping" &&
      h("p", {}, "They leave no dead letter. Add consumers, or raise the time to live or the topic's limit."),
    problem === "late" && h("p", {}, "Add consumers, raise its limits, or cancel what is no longer needed."),
    problem === "no_consumers" && h("p", {}, "Start its workers. The messages lose no attempts while they wait."),
    problem === "no_consumers" &&
      hasTasks &&
      h("a.button.small", { href: href(["workers"], { topic: sub.topic, subscription: sub.name }) }, "See the workers"),
  ];
  return notice(tone, text, remedy);
}

/** @type {(sub: Activity, since: string | null) => HTMLElement} */
function counts(sub, since) {
  const mayRead = allows("read", sub.topic);
  const listing = (/** @type {string} */ state) =>
    mayRead && sub.mode === "queue" && subscriptionHref(sub, ["messages"], { state });
  return stats([
    { label: "Ready", value: count(sub.ready), href: listing("ready") },
    { label: leasedWord(), value: count(sub.in_flight), href: listing("leased") },
    { label: "Scheduled", value: count(sub.scheduled), href: listing("scheduled") },
    {
      label: "Dead letters",
      value: count(sub.dead),
      href: mayRead && subscriptionHref(sub, ["dead"]),
      tone: Number(sub.dead) > 0 && "bad",
    },
    { label: `Acked ${sinceStart(since)}`, value: count(sub.counters.acked) },
    Number(sub.lanes?.unsorted) > 0 && { label: "Unsorted", value: count(sub.lanes?.unsorted ?? 0) },
  ]);
}

/** @param {Activity} sub */
function rateTiles(sub) {
  const { rates } = sub;
  return stats([
    { label: "In (last minute)", value: perSecondText(rates?.in_per_s) },
    { label: "Out", value: perSecondText(rates?.out_per_s) },
    { label: "Dropped", value: perSecondText(rates?.dropped_per_s), tone: Boolean(rates?.dropped_per_s) && "bad" },
    { label: "Empty in", value: emptyInText(sub) },
  ]);
}

/** @param {Activity} sub */
function unmatched({ lanes }) {
  if (!lanes || Number(lanes.unmatched) < UNMATCHED_MIN) return null;
  return notice("warn", `The filter has matched none of ${count(lanes.unmatched)} messages. Check its conditions.`);
}

/** @param {Activity} sub */
function priorities({ lanes }) {
  if (!lanes?.priorities) return null;
  const levels = lanes.priorities.map((backlog, priority) => ({ priority, backlog }));
  const rows = levels.filter(({ backlog }) => backlog !== 0).reverse();
  const list = table(rows, (row) => row.priority, [
    { label: "Priority", cell: (row) => String(row.priority) },
    { label: "Unfinished messages", kind: "number", cell: (row) => figure(row.backlog) },
  ]);
  return card("Priorities", { isFlush: true }, rows.length > 0 ? list : empty("No unfinished messages"));
}

/** @type {(sub: Activity, rules: Rules) => Child} */
function consumers({ sessions, takers, consumers: total, last_take_at: lastTake }, { push_url: url }) {
  if (sessions.length + takers.length === 0 && !lastTake) return empty("No consumer is connected");
  const all = [
    ...sessions.map((session) => ({
      ...session,
      status: session.connected ? badge("Connected", "good") : badge("Disconnected", "warn"),
      since: ["started ", time(session.opened_at)],
    })),
    ...takers.map((taker) => ({
      ...taker,
      status: badge(url && taker.name === PUSHER ? "The broker" : "HTTP or SQS"),
      since: taker.last_seen_at && ["last seen ", time(taker.last_seen_at)],
    })),
  ];
  const rows = all.map((consumer, at) => ({ ...consumer, at }));
  const list = table(rows, (consumer) => consumer.at, [
    {
      label: "Name",
      kind: "text",
      cell: ({ name, since }) => [h("span.wrapped", {}, name || muted("unnamed")), since && h("p.hint", {}, since)],
    },
    { label: "Status", cell: (consumer) => consumer.status },
    { label: leasedWord(), kind: "number", cell: (consumer) => figure(consumer.in_flight) },
  ]);
  return [
    rows.length > 0 && list,
    total > rows.length && tableFooter(`And ${count(total - rows.length)} more.`, []),
    !url && lastTake && tableFooter(["HTTP or SQS clients last asked for messages ", time(lastTake), "."], []),
  ];
}

// Shows the count of jobs by task and state, for a queue whose tasks the broker does not know. Each figure leads to
// the list of its jobs.

import { h } from "../lib/dom.js";
import { count, plural } from "../lib/format.js";
import { current, hrefWith, subscriptionHref } from "../lib/location.js";
import { taskFilter } from "../lib/tasks.js";
import { table, tableFooter } from "./table.js";
import { badge, card, figure, link, muted, progress } from "./widgets.js";

/** @import { Figures, Tally } from "../lib/task-counts.js" */
/** @import { Activity } from "../types.js" */
/** @typedef {Figures & {name: string | null}} TaskRow */

/** The number of tasks shown until the user asks for all. */
const TASKS_SHOWN = 10;
const STATES = /** @type {const} */ ([
  ["ready", "Ready"],
  ["leased", "In flight"],
  ["delayed", "Delayed"],
  ["retrying", "Retrying"],
  ["dead", "Dead"],
]);

/**
 * Returns nothing unless a message names a task.
 * @type {(sub: Activity, tally: Tally) => HTMLElement | null}
 */
export function tallyCard(sub, tally) {
  /** @type {TaskRow[]} */
  const rows = Array.from(tally.tasks, ([name, figures]) => ({ name, ...figures }));
  if (rows.every(({ name }) => name === null)) return null;
  const total = (/** @type {TaskRow} */ row) => STATES.reduce((sum, [state]) => sum + row[state], 0);
  rows.sort((a, b) => Math.sign(b.no_handler) - Math.sign(a.no_handler) || total(b) - total(a));
  const showsAll = current().query.tasks === "all";
  const hrefOf = (/** @type {string} */ name, /** @type {string | undefined} */ state) =>
    state === "dead"
      ? subscriptionHref(sub, ["dead"], { filter: taskFilter(name) })
      : subscriptionHref(sub, ["messages"], { filter: taskFilter(name), state });
  const title = (/** @type {TaskRow} */ { name, no_handler: waiting }) => [
    name === null ? muted("Other messages") : h("a.wrapped", { href: hrefOf(name, undefined) }, name),
    waiting > 0 && h("div", {}, badge(`No handler for ${count(waiting)}`, "warn")),
  ];
  const list = table(showsAll ? rows : rows.slice(0, TASKS_SHOWN), ({ name }) => JSON.stringify(name), [
    { label: "Task", kind: "text", cell: title },
    ...STATES.map(([state, label]) => ({
      label,
      kind: /** @type {const} */ ("number"),
      cell: (/** @type {TaskRow} */ row) =>
        row.name === null || row[state] === 0 ? figure(row[state]) : link(hrefOf(row.name, state), count(row[state])),
    })),
  ]);
  const more = tableFooter(plural(rows.length, "task"), [
    [showsAll ? "Show fewer" : "Show all", hrefWith({ tasks: showsAll ? null : "all" })],
  ]);
  const all = Number(sub.backlog) + Number(sub.dead);
  const counted = muted(`Counted ${count(tally.counted)} of ${count(all)}`);
  const tools = !tally.isComplete && h("div.meter", {}, counted, progress("Counting", tally.counted, all));
  return card("Tasks", { tools, isFlush: true }, list, rows.length > TASKS_SHOWN && more);
}

// Names a job by its task and its ID, in a list of messages and on its own page.

import { optional } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { hrefWith } from "../lib/location.js";
import { session } from "../lib/session.js";
import { jobsHref, loadTask, queueHref, queueName, taskHref, taskOf } from "../lib/tasks.js";

/** @import { Column } from "./table.js" */
/** @import { Stored, Visit } from "../types.js" */

/**
 * @param {Stored[]} rows
 * @param {{isSelectable: boolean}} options Whether a click on a task narrows the list to its jobs.
 * @returns {Column<Stored> | false}
 */
export function jobColumn(rows, { isSelectable }) {
  const cell = (/** @type {Stored} */ row) => {
    const task = taskOf(row);
    const href = isSelectable && hrefWith({ task, from: null });
    return [
      task && h(href ? "a.job-task" : "span.job-task", { href, title: task }, task),
      row.id && h("code.job-id", {}, row.id),
    ];
  };
  const parts = [rows.some(taskOf) && "Task", rows.some((row) => row.id) && "ID"].filter(Boolean);
  return parts.length > 0 && { label: parts.join(" and "), cell };
}

const LISTS = { messages: "Unfinished", finished: "Finished", dead: "Dead letters" };

/**
 * Returns the heading of a job's page, which sits under its task. Returns null if that task has no page, as for a
 * dead letter that a hook reads.
 * @param {Visit} visit
 * @param {{topic: string, name: string}} sub
 * @param {{task?: string | null, id?: string | null, list: keyof typeof LISTS}} job
 */
export async function jobHeading({ latest }, sub, { task, id, list }) {
  if (!task || !session.hasTasks) return null;
  const name = { topic: sub.topic, subscription: sub.name, task };
  if (!(await latest("task", (signal) => optional(loadTask(name, signal))))) return null;
  const listHref = jobsHref(name, list);
  /** @type {[string, string][]} */
  const trail = [
    ["Tasks", "#/tasks"],
    [queueName(name), queueHref(name)],
    [task, taskHref(name)],
    [LISTS[list], listHref],
  ];
  const title = `Job of ${task}`;
  return {
    header: { trail, title, note: id && h("code", {}, id) },
    view: { title, section: /** @type {const} */ ("tasks") },
    listHref,
  };
}

// Names a job in a list of messages, by its task and its ID.

import { h } from "../lib/dom.js";
import { hrefWith } from "../lib/location.js";
import { taskOf } from "../lib/tasks.js";

/** @import { Column } from "./table.js" */
/** @import { Stored } from "../types.js" */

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

// The card on a task's page that leads to its jobs by state and time, and has the actions on them.

import { cancelJobs, removeJobs, retryFailures } from "../actions/task-jobs.js";
import { h } from "../lib/dom.js";
import { errorText } from "../lib/format.js";
import { go } from "../lib/location.js";
import { allows } from "../lib/session.js";
import { jobsHref } from "../lib/tasks.js";
import { periodOf, zoneName } from "../lib/times.js";
import { field, values } from "./form.js";
import { controllable } from "./task-cards.js";
import { toast } from "./toast.js";
import { button, card } from "./widgets.js";

/** @import { Query } from "../lib/api.js" */
/** @import { Task } from "../types.js" */

/** @type {Record<string, ["messages" | "finished" | "dead", Query]>} The list that has the jobs in each state. */
const LISTS = {
  Dead: ["dead", {}],
  Retrying: ["messages", { state: "retrying" }],
  Running: ["messages", { state: "leased" }],
  Ready: ["messages", { state: "ready" }],
  Delayed: ["messages", { state: "delayed" }],
  Succeeded: ["finished", { outcome: "acked" }],
  Cancelled: ["finished", { outcome: "cancelled" }],
};

/** @param {Task} task */
export function taskJobsCard(task) {
  if (task.task === null) return null;
  /** @param {SubmitEvent & {currentTarget: HTMLFormElement}} event */
  const onsubmit = (event) => {
    event.preventDefault();
    const { listed, from, to } = values(event.currentTarget);
    const [list, query] = LISTS[listed];
    try {
      go(jobsHref(task, list, { ...query, ...periodOf({ since: from, until: to }) }));
    } catch (error) {
      toast(errorText(error));
    }
  };
  const states = Object.keys(LISTS).filter((state) => state !== "Dead" || allows("read", task.topic));
  const own = controllable(task);
  const tools = own && [
    button("Retry failures", () => retryFailures(own, typed()), "small"),
    button("Cancel jobs", () => cancelJobs(own, typed()), "small.danger"),
    button("Remove finished jobs", () => removeJobs(own, typed()), "small.danger"),
  ];
  // The names differ from those in the dialogs, because they become the IDs of elements.
  const form = h(
    "form.job-finder",
    { onsubmit },
    field({ name: "listed", label: "State", options: Object.fromEntries(states.map((state) => [state, state])) }),
    field({ name: "from", label: "Since", placeholder: "such as 14:05 or 2h ago" }),
    field({ name: "to", label: "Before", placeholder: "now" }),
    h("button.button", {}, "List"),
    h("p.hint", {}, `A job counts from when it ended or, if it is unfinished, was sent. Times are in ${zoneName()}.`),
  );
  return card("Jobs", { tools }, form);
}

/** Returns the selection in the card, with which a dialog starts. Someone who has typed a time expects it to apply. */
function typed() {
  const { listed, from, to } = values(/** @type {HTMLElement} */ (document.querySelector(".job-finder")));
  // The card starts with this state, so it is no choice of the user's, and each dialog has its own default.
  return { ...(listed !== "Dead" && { state: listed.toLowerCase() }), since: from, until: to };
}

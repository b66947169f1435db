// The title and the tabs that the pages of one subscription share.

import { editSubscription, pause, replay, resume, seek } from "../actions/subscription.js";
import { get, optional, subscriptionPath } from "../lib/api.js";
import { setClock } from "../lib/format.js";
import { current, href, subscriptionHref } from "../lib/location.js";
import { allows, offers } from "../lib/session.js";
import { taskFilter } from "../lib/tasks.js";
import { statusBadge } from "./problems.js";
import { taskHeader } from "./task-header.js";
import { badge, button, choices, pageHeader } from "./widgets.js";

/** @import { Activity, Job, Visit } from "../types.js" */

/** @type {(visit: Visit, topic: string, name: string) => Promise<Activity>} */
export async function loadActivity({ signal }, topic, name) {
  const sub = await get(subscriptionPath({ topic, name }, "activity"), {}, signal);
  setClock(sub.now);
  return sub;
}

/**
 * Returns the bulk actions of a subscription, or only those that select the jobs of `task`.
 * @type {(visit: Visit, topic: string, name: string, task?: string) => Promise<Job[]>}
 */
export async function loadJobs({ signal }, topic, name, task) {
  /** @type {Job[]} */
  const jobs = (await optional(get("jobs", { topic, subscription: name }, signal))) ?? [];
  return jobs.filter((job) => task === undefined || job.selection.filter?.includes(taskFilter(task)));
}

/** @type {(topic: string) => [string, string][]} */
export const topicTrail = (topic) => [
  ["Topics", "#/topics"],
  [topic, href(["topics", topic])],
];

/** @type {(sub: Activity, tab: "" | "messages" | "finished" | "keys" | "dead") => HTMLElement[]} */
export function subscriptionHeader(sub, tab) {
  const { task } = current().query;
  // Above one task's jobs, a button that pauses the whole queue would mislead.
  if (task !== undefined && tab !== "" && tab !== "keys")
    return taskHeader({ topic: sub.topic, subscription: sub.name, task: task || null }, tab);
  const mayRead = allows("read", sub.topic);
  const mayBrowse = mayRead || allows("consume", sub.topic);
  const keys = sub.lanes?.keys ?? null;
  const tabs = [
    { name: "", label: "Summary", isShown: true },
    { name: "messages", label: "Messages", count: sub.backlog, isShown: sub.mode === "queue" && mayBrowse },
    { name: "finished", label: "Finished", isShown: sub.mode === "queue" && mayBrowse },
    { name: "keys", label: "Keys", count: keys, isShown: keys !== null && mayBrowse },
    { name: "dead", label: "Dead letters", count: sub.dead, isShown: mayRead },
  ];
  const items = tabs
    .filter((one) => one.isShown)
    .map((one) => ({ ...one, href: subscriptionHref(sub, one.name ? [one.name] : []), isCurrent: one.name === tab }));
  const buttons = offers("admin", sub.topic) && [
    sub.paused ? button("Resume", () => resume(sub), "primary") : button("Pause", () => pause(sub)),
    button("Replay", () => replay(sub)),
    button("Seek", () => seek(sub)),
    button("Edit", () => editSubscription(sub)),
  ];
  const badges = [statusBadge(sub), sub.mode === "stream" && badge("Stream")];
  return [
    pageHeader({ trail: topicTrail(sub.topic), title: sub.name, badges, buttons }),
    choices("Subscription", items, "tabs"),
  ];
}

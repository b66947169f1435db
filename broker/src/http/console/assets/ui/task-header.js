// The titles and tabs of the pages about tasks: the lists of tasks, running jobs and workers, and the pages of one task.

import { current, href } from "../lib/location.js";
import { allows } from "../lib/session.js";
import { OTHER_JOBS, jobsHref, queueHref, queueName, taskHref } from "../lib/tasks.js";
import { actions, badge, choices, link, notice, pageHeader } from "./widgets.js";

/** @import { Child } from "../lib/dom.js" */
/** @import { TaskName } from "../lib/tasks.js" */
/** @import { View } from "../types.js" */

const TABS = { tasks: "Tasks", running: "Running jobs", workers: "Workers" };

/** @type {(tab: keyof typeof TABS, buttons?: Child) => Child} */
export function tasksHeader(tab, buttons) {
  const { topic, subscription, task, worker } = current().query;
  const tabs = Object.entries(TABS).map(([name, label]) => ({
    label,
    href: href([name], { topic, subscription }),
    isCurrent: name === tab,
  }));
  const phrases = [
    topic && (subscription ? `queue ${topic}/${subscription}` : `topic ${topic}`),
    tab !== "tasks" && task && `task ${task}`,
    tab === "running" && worker && `worker ${worker}`,
  ].filter((phrase) => typeof phrase === "string" && phrase !== "");
  const marks = phrases.map((phrase) => badge(String(phrase), "info"));
  return [
    pageHeader({ title: TABS[tab], badges: marks.length > 0 && actions(marks, link(href([tab]), "Clear")), buttons }),
    choices("Tasks and workers", tabs, "tabs"),
  ];
}

/** @type {(name: TaskName, tab: string, parts?: {badges?: Child, note?: Child, buttons?: Child}) => HTMLElement[]} */
export function taskHeader(name, tab, parts) {
  const lists = /** @type {const} */ ([
    ["messages", "Unfinished"],
    ["finished", "Finished"],
    ["dead", "Dead letters"],
  ]);
  const tabs = lists
    .filter(([list]) => list !== "dead" || allows("read", name.topic))
    .map(([list, label]) => ({ label, href: jobsHref(name, list), isCurrent: list === tab }));
  /** @type {[string, string][]} */
  const trail = [
    ["Tasks", "#/tasks"],
    [queueName(name), queueHref(name)],
  ];
  return [
    pageHeader({ trail, title: name.task ?? OTHER_JOBS, ...parts }),
    choices("Task", [{ label: "Summary", href: taskHref(name), isCurrent: tab === "" }, ...tabs], "tabs"),
  ];
}

/**
 * The page for a token that may see no task.
 * @type {(tab: keyof typeof TABS) => View}
 */
export const tasksRefused = (tab) => ({
  title: TABS[tab],
  content: [
    pageHeader({ title: TABS[tab] }),
    notice("info", "The token needs the right to read or consume a topic to see its tasks.", [
      link("#/overview", "Go to the overview"),
    ]),
  ],
});

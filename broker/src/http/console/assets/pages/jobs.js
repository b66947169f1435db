// All running bulk actions, and the latest that have ended. The API calls them jobs.

import { get } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { session } from "../lib/session.js";
import { jobTable } from "../ui/job-table.js";
import { card, empty, link, pageHeader } from "../ui/widgets.js";

/** @import { Job, View, Visit } from "../types.js" */

/** @type {(visit: Visit) => Promise<View>} */
export async function jobsPage({ signal }) {
  /** @type {Job[]} */
  const jobs = await get("jobs", {}, signal);
  const running = jobs.filter((job) => job.state === "running");
  const ended = jobs.filter((job) => job.state !== "running");
  const nothing = empty(
    "No bulk action is running",
    session.hasTasks
      ? h("p", {}, "Your workers' ", link("#/running", "running jobs"), " have their own page.")
      : h("p", {}, "The ", link("#/overview", "overview"), " shows the messages that your workers are running."),
  );
  const content = [
    pageHeader({
      title: "Bulk actions",
      note: "Redrives, purges and other changes to many messages. They go on when you close this page, and after a restart.",
    }),
    card("Running", { isFlush: true }, running.length > 0 ? jobTable(running, { showsTarget: true }) : nothing),
    ended.length > 0 && card("Ended", { isFlush: true }, jobTable(ended, { showsTarget: true })),
  ];
  return { title: "Bulk actions", content };
}

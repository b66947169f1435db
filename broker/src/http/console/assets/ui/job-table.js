// Shows jobs with their progress.

import { call, pathOf } from "../lib/api.js";
import { command } from "../lib/command.js";
import { describe } from "../lib/conditions.js";
import { h } from "../lib/dom.js";
import { capitalized, count, exactDuration, plural, rateText } from "../lib/format.js";
import { href } from "../lib/location.js";
import { offers } from "../lib/session.js";
import { openAction } from "./dialog.js";
import { subscriptionLink } from "./subscription-table.js";
import { table } from "./table.js";
import { badge, button, card, figure, link, muted, progress } from "./widgets.js";

/** @import { Job } from "../types.js" */

/** The number of ended jobs that a subscription's page shows. */
const ENDED_SHOWN = 2;

/** @type {(jobs: Job[], options: {showsTarget: boolean}) => HTMLElement} */
export function jobTable(jobs, { showsTarget }) {
  const target = (/** @type {Job} */ { topic, subscription: name }) =>
    name ? subscriptionLink({ topic, name }) : link(href(["topics", topic]), topic);
  const chosen = (/** @type {Job} */ job) => job.offsets.length > 0 && `${count(job.offsets.length)} chosen`;
  const age = (/** @type {Job} */ { failing_for_ms: ms }) => (ms === undefined ? ms : exactDuration(ms));
  const selection = (/** @type {Job} */ job) =>
    muted(
      [
        chosen(job),
        ...describe({ ...job.selection, failing_for: age(job), since: job.since, until: job.until }),
        rateOf(job),
      ]
        .filter(Boolean)
        .join(", ") || "–",
    );
  const state = (/** @type {Job} */ job) =>
    job.state === "running"
      ? h("div.meter", {}, progress(`Progress of bulk action ${job.job}`, job.percent, 100), `${job.percent}%`)
      : badge(capitalized(job.state), job.state === "finished" ? "good" : "");
  const stoppable = (/** @type {Job} */ job) => job.state === "running" && offers("admin", job.topic);
  return table(jobs.toReversed(), (job) => job.job, [
    {
      label: "Action",
      kind: "main",
      cell: (job) => [capitalized(job.action.replaceAll("_", " ")), " ", muted(`#${job.job}`)],
    },
    showsTarget && { label: "On", cell: target },
    { label: "Selection", kind: "text", cell: selection },
    { label: "Changed", kind: "number", cell: (job) => figure(job.changed) },
    { label: "Skipped", kind: "number", cell: (job) => figure(job.skipped) },
    { label: "Progress", cell: state },
    jobs.some(stoppable) && {
      label: "Stop",
      kind: "buttons",
      cell: (job) => stoppable(job) && button("Stop", () => stop(job), "small"),
    },
  ]);
}

/**
 * Shows the running jobs and the latest ended ones, if there are any.
 * @param {Job[]} jobs
 */
export function jobsCard(jobs) {
  const shown = jobs.filter((job, at) => job.state === "running" || at >= jobs.length - ENDED_SHOWN);
  return shown.length > 0 && card("Bulk actions", { isFlush: true }, jobTable(shown, { showsTarget: false }));
}

/** @param {Job} job */
function stop(job) {
  openAction({
    title: `Stop bulk action ${job.job}`,
    intro: `Its changes so far remain. It has changed at least ${plural(job.changed, "message")}.`,
    confirm: "Stop it",
    command: () => command("bulk cancel", [job.job]),
    run: () => call("POST", pathOf("jobs", job.job, "cancel")).then(() => `Stopped bulk action ${job.job}.`),
  });
}

/** @param {Job} job */
const rateOf = ({ rate_per_s: perSecond, rate_per_hour: perHour, rate_per_day: perDay }) =>
  perSecond ? `${count(perSecond)} a second` : perHour && rateText(Number(perHour), perDay);

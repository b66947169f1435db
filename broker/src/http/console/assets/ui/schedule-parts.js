// Shows when a schedule fires, and what has become of the job that it published last.

import { h } from "../lib/dom.js";
import { exactDuration } from "../lib/format.js";
import { href } from "../lib/location.js";
import { badge, link, muted, time } from "./widgets.js";

/** @import { Child } from "../lib/dom.js" */
/** @import { Schedule, Tone } from "../types.js" */

/** @type {Record<NonNullable<Schedule["last_job"]>["state"], [string, Tone | ""]>} */
const STATES = {
  delayed: ["Delayed", "info"],
  ready: ["Ready", "info"],
  running: ["Running", "info"],
  retrying: ["Retrying", "warn"],
  succeeded: ["Succeeded", "good"],
  dead: ["Dead", "bad"],
  cancelled: ["Cancelled", "warn"],
  removed: ["Removed", "warn"],
  forgotten: ["Finished", ""],
};

/** @param {Schedule} schedule */
export const timing = ({ cron, time_zone: zone, every_ms: ms }) =>
  ms === null ? [h("code", {}, cron), " ", muted(zone)] : `every ${exactDuration(ms)}`;

/** @type {(schedule: Schedule) => Child} */
export function lastJob({ topic, last_job: job }) {
  if (!job) return muted("–");
  return [
    link(href(["topics", topic, "job", job.offset]), badge(...STATES[job.state])),
    job.at && [" ", muted(time(job.at))],
    job.error && h("div.failure", { title: job.error }, job.error),
  ];
}

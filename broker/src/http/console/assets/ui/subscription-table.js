// The table of subscriptions on the overview.

import { compact, duration } from "../lib/format.js";
import { subscriptionHref } from "../lib/location.js";
import { statusBadge } from "./problems.js";
import { table } from "./table.js";
import { figure, link, muted } from "./widgets.js";

/** @import { Row } from "../types.js" */

/** @type {(sub: {topic: string, name: string}, target?: string) => HTMLElement} */
export const subscriptionLink = (sub, target = subscriptionHref(sub)) => link(target, muted(`${sub.topic}/`), sub.name);

/** @param {{topic: string, name: string}} sub */
export const subscriptionKey = (sub) => `${sub.topic}/${sub.name}`;

/** @param {Row} sub */
function timeToEmpty({ backlog, rates }) {
  if (!rates || Number(backlog) === 0) return muted("–");
  const perSecond = rates.out_per_s - rates.in_per_s;
  if (perSecond > 0) return duration(Math.ceil(Number(backlog) / perSecond) * 1_000);
  return muted(perSecond < 0 ? "growing" : "steady");
}

/** @param {Row[]} rows */
export function subscriptionTable(rows) {
  const dead = (/** @type {Row} */ sub) =>
    Number(sub.dead) > 0 ? link(subscriptionHref(sub, ["dead"]), figure(sub.dead, "bad")) : figure(0);
  const oldest = (/** @type {Row} */ sub) =>
    sub.oldest_ready_ms === null ? muted("–") : duration(sub.oldest_ready_ms);
  const rate = (/** @type {number | undefined} */ perSecond) =>
    perSecond ? `${perSecond < 0.1 ? "<0.1" : compact(perSecond)}/s` : muted(perSecond === 0 ? "0" : "–");
  return table(rows, subscriptionKey, [
    { label: "Subscription", kind: "main", sort: "name", cell: (sub) => subscriptionLink(sub) },
    { label: "Status", cell: statusBadge },
    { label: "Backlog", kind: "number", sort: "backlog", cell: (sub) => figure(sub.backlog) },
    { label: "In", kind: "number", cell: (sub) => rate(sub.rates?.in_per_s) },
    { label: "Out", kind: "number", cell: (sub) => rate(sub.rates?.out_per_s) },
    { label: "Empty in", kind: "number", cell: timeToEmpty },
    { label: "In flight", kind: "number", cell: (sub) => figure(sub.in_flight) },
    { label: "Scheduled", kind: "number", cell: (sub) => figure(sub.scheduled) },
    { label: "Dead", kind: "number", sort: "dead", cell: dead },
    { label: "Oldest ready", kind: "number", sort: "oldest", cell: oldest },
  ]);
}

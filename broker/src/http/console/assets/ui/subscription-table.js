// The table of subscriptions on the overview.

import { h } from "../lib/dom.js";
import { duration } from "../lib/format.js";
import { subscriptionHref } from "../lib/location.js";
import { emptyInText, perSecondText } from "../lib/rates.js";
import { leasedWord } from "../lib/session.js";
import { statusBadge } from "./problems.js";
import { table } from "./table.js";
import { figure, link, muted } from "./widgets.js";

/** @import { Row } from "../types.js" */

/** @type {(sub: {topic: string, name: string}, target?: string) => HTMLElement} */
export const subscriptionLink = (sub, target = subscriptionHref(sub)) => link(target, muted(`${sub.topic}/`), sub.name);

/** @param {{topic: string, name: string}} sub */
export const subscriptionKey = (sub) => `${sub.topic}/${sub.name}`;

/** @param {Row[]} rows */
export function subscriptionTable(rows) {
  const dead = (/** @type {Row} */ sub) =>
    Number(sub.dead) > 0 ? link(subscriptionHref(sub, ["dead"]), figure(sub.dead, "bad")) : figure(0);
  const oldest = (/** @type {Row} */ sub) =>
    sub.oldest_ready_ms === null ? muted("–") : duration(sub.oldest_ready_ms);
  /** @type {(perSecond: number | undefined, tone?: string) => HTMLElement} */
  const rate = (perSecond, tone = "") =>
    h(perSecond ? `span.figure.${tone}` : "span.muted", {}, perSecondText(perSecond));
  const emptyIn = (/** @type {Row} */ sub) => (sub.rates?.empty_in_ms ? emptyInText(sub) : muted(emptyInText(sub)));
  const list = table(rows, subscriptionKey, [
    { label: "Subscription", kind: "main", sort: "name", cell: (sub) => subscriptionLink(sub) },
    { label: "Status", sort: "status", cell: statusBadge },
    { label: "Backlog", kind: "number", sort: "backlog", cell: (sub) => figure(sub.backlog) },
    { label: "In", kind: "number", sort: "in", cell: (sub) => rate(sub.rates?.in_per_s) },
    { label: "Out", kind: "number", sort: "out", cell: (sub) => rate(sub.rates?.out_per_s) },
    { label: "Dropped", kind: "number", sort: "dropped", cell: (sub) => rate(sub.rates?.dropped_per_s, "bad") },
    { label: "Empty in", kind: "number", sort: "empty_in", cell: emptyIn },
    { label: leasedWord(), kind: "number", sort: "in_flight", cell: (sub) => figure(sub.in_flight) },
    { label: "Scheduled", kind: "number", sort: "scheduled", cell: (sub) => figure(sub.scheduled) },
    { label: "Dead", kind: "number", sort: "dead", cell: dead },
    { label: "Oldest ready", kind: "number", sort: "oldest", cell: oldest },
  ]);
  list.classList.add("subscriptions");
  return list;
}

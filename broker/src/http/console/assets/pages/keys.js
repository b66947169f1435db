// A subscription's keys: their backlogs, and what the blocked ones wait for.

import { get, subscriptionPath } from "../lib/api.js";
import { keyText } from "../lib/content.js";
import { h } from "../lib/dom.js";
import { plural } from "../lib/format.js";
import { hrefWith, reload, subscriptionHref } from "../lib/location.js";
import { leasedWord } from "../lib/session.js";
import { listBody, loadListing } from "../ui/selection.js";
import { loadActivity, subscriptionHeader } from "../ui/subscription-header.js";
import { table } from "../ui/table.js";
import { badge, button, card, choices, figure, link, muted, notice, time } from "../ui/widgets.js";

/** @import { Activity, Key, View, Visit } from "../types.js" */

/** @type {(visit: Visit, topic: string, name: string) => Promise<View>} */
export async function keysPage(visit, topic, name) {
  const sub = await loadActivity(visit, topic, name);
  const blocked = visit.query.blocked === "true";
  const unsorted = sub.lanes?.unsorted ?? 0;
  const listing = await loadListing(visit, async (page, signal) => {
    const { keys, next } = await get(subscriptionPath(sub, "keys"), { blocked, ...page }, signal);
    return { rows: /** @type {Key[]} */ (keys), next };
  });
  const views = [
    { label: "All", href: hrefWith({ blocked: null, from: null }), isCurrent: !blocked },
    { label: "Blocked", href: hrefWith({ blocked: true, from: null }), isCurrent: blocked },
  ];
  const rows = listing.rows.map((key, at) => ({ ...key, at }));
  const list = table(rows, (key) => key.at, [
    { label: "Key", kind: "text", cell: keyCell },
    { label: "Status", cell: (key) => status(sub, key) },
    { label: "Backlog", kind: "number", cell: (key) => figure(key.backlog) },
    { label: leasedWord(), kind: "number", cell: (key) => figure(key.in_flight) },
    {
      label: "Held by",
      kind: "number",
      cell: ({ holder }) =>
        holder === null ? muted("–") : link(subscriptionHref(sub, ["messages", holder]), `offset ${holder}`),
    },
    { label: "Failures", kind: "number", cell: (key) => figure(key.holder_failures) },
    { label: "Due", kind: "number", cell: (key) => time(isRateLimited(key) ? key.rate_limited_until : key.holder_due) },
  ]);
  const content = [
    subscriptionHeader(sub, "keys"),
    unsorted !== 0 &&
      notice("info", `The list leaves out ${plural(unsorted, "message")} that the broker has yet to sort.`),
    card(
      "Keys",
      { tools: [choices("Show", views), button("Refresh", reload, "small")], isFlush: true },
      listBody(listing, blocked ? "No key is blocked" : "No key has unfinished messages", list, "More keys remain"),
    ),
  ];
  return { title: `Keys of ${topic}/${name}`, content };
}

/** @param {Key} key */
function keyCell(key) {
  if (key.key_unknown) return muted("unknown");
  return keyText(key) === "" ? muted("no key") : h("code", {}, keyText(key));
}

/**
 * Returns whether a key waits longer for its rate than for its holder. Times in UTC sort as text.
 * @param {Key} key
 */
function isRateLimited(key) {
  return (key.rate_limited_until ?? "") > (key.holder_due ?? "");
}

/** @type {(sub: Activity, key: Key) => HTMLElement} */
function status(sub, key) {
  if (!key.blocked) return key.in_flight > 0 ? badge("Active", "good") : badge("Waiting");
  if (key.dead_letters !== 0) {
    return link(subscriptionHref(sub, ["dead"]), badge(plural(key.dead_letters, "dead letter"), "bad"));
  }
  if (isRateLimited(key)) return badge("At its rate limit", "info");
  if (key.holder_failures > 0) return badge("Retrying", "warn");
  return key.holder_due ? badge("Delayed") : badge("At its limit", "info");
}

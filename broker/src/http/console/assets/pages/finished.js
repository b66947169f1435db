// The finished messages of a subscription that its topic still retains, with their outcomes.

import { editMessages } from "../actions/messages.js";
import { get, subscriptionPath } from "../lib/api.js";
import { conditionsOf } from "../lib/conditions.js";
import { excerpt, keyText } from "../lib/content.js";
import { h } from "../lib/dom.js";
import { sentence } from "../lib/format.js";
import { hrefWith, subscriptionHref } from "../lib/location.js";
import { offers } from "../lib/session.js";
import { taskOf } from "../lib/tasks.js";
import { OUTCOMES } from "../ui/fate.js";
import { jobColumn } from "../ui/job-name.js";
import { checkColumn, listBody, listButton, loadListing, periodBar, selectionBar } from "../ui/selection.js";
import { loadActivity, subscriptionHeader } from "../ui/subscription-header.js";
import { table } from "../ui/table.js";
import { badge, card, choices, copyable, figure, link, muted, notice, time } from "../ui/widgets.js";

/** @import { Explanation, FinishedMessage, Int, View, Visit } from "../types.js" */

/** @type {(visit: Visit, topic: string, name: string) => Promise<View>} */
export async function finishedPage(visit, topic, name) {
  const sub = await loadActivity(visit, topic, name);
  const { outcome: wanted = "", task, since, until } = visit.query;
  const conditions = conditionsOf({ task, since, until });
  const path = subscriptionPath(sub, "finished");
  const listing = await loadListing(visit, async ({ from: before, limit }, signal) => {
    const period = { since: conditions.since, until: conditions.until };
    /** @type {{messages: FinishedMessage[], next: Int | null}} */
    const page = await get(path, { outcome: wanted || null, task: task || null, ...period, before, limit }, signal);
    // The broker cannot select the jobs that name no task.
    return { rows: page.messages.filter((message) => task !== "" || !taskOf(message)), next: page.next };
  });
  /** @type {Explanation["no_history"]} */
  const missing = listing.rows.length > 0 ? null : (await get(path, { before: 0 }, visit.signal)).no_history;
  /** @type {Record<string, unknown>} */
  const counts = { ...sub.ledger, dead: sub.ledger?.dead_lettered };
  // Most subscriptions never have most outcomes.
  const outcomes = Object.entries({ "": { label: "All" }, ...OUTCOMES })
    .filter(([outcome]) => outcome === wanted || counts[outcome] !== 0)
    .map(([outcome, { label }]) => ({
      label,
      href: hrefWith({ outcome: outcome || null, from: null }),
      isCurrent: outcome === wanted,
    }));
  const isAdmin = offers("admin", topic);
  const list = table(listing.rows, (message) => message.offset, [
    isAdmin && checkColumn(listing),
    { label: "Offset", kind: "main", cell: ({ offset }) => link(subscriptionHref(sub, ["messages", offset]), offset) },
    { label: "Outcome", cell: ({ outcome }) => badge(OUTCOMES[outcome].label, OUTCOMES[outcome].tone) },
    jobColumn(listing.rows, { isSelectable: true }),
    listing.rows.some(keyText) && { label: "Key", cell: (message) => h("code.clip", {}, keyText(message)) },
    {
      label: "Body and last error",
      kind: "text",
      cell: (message) => [h("code", {}, excerpt(message)), message.error && h("div.failure", {}, message.error)],
    },
    { label: "Failures", kind: "number", cell: (message) => figure(message.failures) },
    { label: "By", cell: ({ finished_by: by }) => (by ? h("span.clip", {}, by) : muted("–")) },
    { label: "Finished", kind: "number", cell: (message) => time(message.finished_at) },
  ]);
  const hasDied = [...listing.chosen.values()].some(({ outcome }) => outcome === "dead");
  const target = { sub, conditions: {}, offsets: [...listing.chosen.keys()], hasDied };
  const again =
    target.offsets.length > 0 &&
    listButton(listing, "Run selected again", () => editMessages("run_again", target), "primary");
  const content = [
    subscriptionHeader(sub, "finished"),
    missing && notice("info", sentence(missing.text), missing.command && copyable(missing.command)),
    card(
      "Finished messages",
      { tools: choices("Outcome", outcomes), isFlush: true },
      task !== undefined && periodBar("Finished"),
      selectionBar(listing, conditions, again, "Last published first"),
      listBody(listing, "No finished message is retained", list, `Searched down to offset ${listing.next}`),
    ),
  ];
  return { title: `Finished messages of ${topic}/${name}`, content };
}

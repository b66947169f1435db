// The subscriptions that have dead letters, with the most first.

import { get } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { plural, setClock } from "../lib/format.js";
import { subscriptionHref } from "../lib/location.js";
import { deadTotal } from "../ui/problems.js";
import { subscriptionKey, subscriptionLink } from "../ui/subscription-table.js";
import { PAGE_ROWS, pager, searchBox, skipped, table } from "../ui/table.js";
import { badge, card, empty, figure, pageHeader, time } from "../ui/widgets.js";

/** @import { Overview, View, Visit } from "../types.js" */

/** @type {(visit: Visit) => Promise<View>} */
export async function deadOverviewPage({ query, signal }) {
  /** @type {Overview} */
  const overview = await get(
    "overview",
    { search: query.search, with_dead: true, sort: "dead", skip: skipped(), limit: PAGE_ROWS },
    signal,
  );
  setClock(overview.now);
  const list = table(overview.subscriptions, subscriptionKey, [
    { label: "Subscription", kind: "main", cell: (sub) => subscriptionLink(sub, subscriptionHref(sub, ["dead"])) },
    { label: "Dead letters", kind: "number", cell: (sub) => figure(sub.dead, "bad") },
    { label: "Latest", kind: "number", cell: (sub) => time(sub.last_dead_at) },
  ]);
  const orphans = overview.deleted_with_dead;
  const text = (query.search ?? "").toLowerCase();
  const matching = orphans.filter((sub) => subscriptionKey(sub).toLowerCase().includes(text));
  const orphanList = table(matching, subscriptionKey, [
    {
      label: "Subscription",
      kind: "main",
      cell: (sub) => [subscriptionLink(sub, subscriptionHref(sub, ["dead"])), " ", badge("Deleted", "warn")],
    },
    { label: "Dead letters", kind: "number", cell: (sub) => figure(sub.dead, "bad") },
  ]);
  const nothing = query.search
    ? empty(`No ${matching.length > 0 ? "existing " : ""}subscription with dead letters matches`)
    : empty(
        orphans.length > 0 ? "No existing subscription has dead letters" : "No dead letters",
        h("p", {}, "A message that runs out of attempts, is rejected or expires will appear here."),
      );
  const content = [
    pageHeader({ title: "Dead letters", note: `${plural(deadTotal(overview), "message")} that failed for good` }),
    card(
      "By subscription",
      { tools: searchBox("Search subscriptions"), isFlush: true },
      overview.matches > 0 ? [list, pager(overview.matches)] : nothing,
    ),
    matching.length > 0 && card("Of deleted subscriptions", { isFlush: true }, orphanList),
  ];
  return { title: "Dead letters", content };
}

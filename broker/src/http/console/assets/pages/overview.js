// The whole broker: what needs attention, then the subscriptions, then the charts.

import { createTopic } from "../actions/topic.js";
import { get } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { count, duration, plural, setClock, size } from "../lib/format.js";
import { leasedWord, offers } from "../lib/session.js";
import { attention, loadCluster } from "../ui/attention.js";
import { activityCharts, loadStats } from "../ui/chart.js";
import { deadTotal } from "../ui/problems.js";
import { subscriptionTable } from "../ui/subscription-table.js";
import { PAGE_ROWS, pager, searchBox, skipped } from "../ui/table.js";
import { button, card, empty, link, pageHeader, stats } from "../ui/widgets.js";

/** @import { Cluster, Overview, Stats, View, Visit } from "../types.js" */

/** @type {(visit: Visit) => Promise<View>} */
export async function overviewPage(visit) {
  const { query, signal } = visit;
  /** @type {[Overview, Cluster | null, Stats]} */
  const [overview, cluster, activity] = await Promise.all([
    get("overview", { search: query.search, sort: query.sort, skip: skipped(), limit: PAGE_ROWS }, signal),
    loadCluster(signal),
    loadStats(visit),
  ]);
  setClock(overview.now);
  const { totals } = overview;
  const dead = deadTotal(overview);
  const note = `${plural(totals.topics, "topic")} · ${plural(totals.subscriptions, "subscription")} · up ${duration(overview.uptime_ms)}`;
  const content = [
    pageHeader({ title: "Overview", note }),
    attention(overview, cluster),
    stats([
      { label: "Ready", value: count(totals.ready) },
      { label: leasedWord(), value: count(totals.in_flight) },
      { label: "Scheduled", value: count(totals.scheduled) },
      { label: "Dead letters", value: count(dead), href: "#/dead", tone: dead > 0 && "bad" },
      { label: "Disk free", value: size(overview.disk.free), href: "#/cluster" },
    ]),
    card("Subscriptions", { tools: searchBox("Search subscriptions"), isFlush: true }, subscriptions(overview)),
    activityCharts(activity),
  ];
  return { title: "Overview", content };
}

/** @param {Overview} overview */
function subscriptions({ totals, subscriptions: rows, matches }) {
  if (matches > 0) return [subscriptionTable(rows), pager(matches)];
  if (Number(totals.subscriptions) > 0) return empty("No subscription matches");
  if (Number(totals.topics) > 0)
    return empty("No subscriptions yet", h("p", {}, "Open a ", link("#/topics", "topic"), " to add one."));
  return empty(
    "No topics yet",
    h("p", {}, "Create one, or run ", h("code", {}, "millpond demo"), " to watch tasks survive an outage."),
    offers("admin", "*") && button("New topic", createTopic, "primary"),
  );
}

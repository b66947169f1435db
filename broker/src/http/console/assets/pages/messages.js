// A subscription's unfinished messages, by state and with search.

import { editMessages } from "../actions/messages.js";
import { get, subscriptionPath } from "../lib/api.js";
import { conditionsOf, describe } from "../lib/conditions.js";
import { excerpt, keyText } from "../lib/content.js";
import { h } from "../lib/dom.js";
import { hrefWith, subscriptionHref } from "../lib/location.js";
import { leasedWord, offers } from "../lib/session.js";
import { taskOf } from "../lib/tasks.js";
import { jobColumn } from "../ui/job-name.js";
import { jobsCard } from "../ui/job-table.js";
import { checkColumn, filterBar, listBody, listButton, loadListing, periodBar, selectionBar } from "../ui/selection.js";
import { loadActivity, loadJobs, subscriptionHeader } from "../ui/subscription-header.js";
import { table } from "../ui/table.js";
import { badge, card, choices, figure, link, muted, time } from "../ui/widgets.js";

/** @import { Target } from "../actions/matches.js" */
/** @import { FetchRows, Listing } from "../ui/selection.js" */
/** @import { Conditions, Int, Listed, Tone, View, Visit } from "../types.js" */

/** @type {() => Record<Listed["state"], [string, Tone | ""]>} */
const badges = () => ({
  ready: ["Ready", ""],
  leased: [leasedWord(), "info"],
  retrying: ["Retrying", "warn"],
  delayed: ["Delayed", ""],
});

/** @type {(visit: Visit, topic: string, name: string) => Promise<View>} */
export async function messagesPage(visit, topic, name) {
  const [sub, jobs] = await Promise.all([
    loadActivity(visit, topic, name),
    loadJobs(visit, topic, name, visit.query.task),
  ]);
  const conditions = conditionsOf(visit.query);
  const listing = await loadListing(visit, rowFetcher(sub, conditions));
  const counts = /** @type {Record<string, Int>} */ ({
    "": sub.backlog,
    ready: sub.ready,
    leased: sub.in_flight,
    scheduled: sub.scheduled,
  });
  // The counts are those of the whole subscription.
  const isNarrowed = describe({ ...conditions, state: undefined }).length > 0;
  const states = Object.entries({ "": ["All"], ...badges(), scheduled: ["Scheduled"] }).map(([state, [label]]) => ({
    label,
    count: isNarrowed ? null : counts[state],
    href: hrefWith({ state: state || null, from: null }),
    isCurrent: state === (conditions.state ?? ""),
  }));
  const isAdmin = offers("admin", topic);
  const hrefOf = (/** @type {string | number} */ offset) => subscriptionHref(sub, ["messages", offset]);
  const hasNoHandler = (/** @type {Listed} */ message) =>
    message.state !== "leased" &&
    message.deliveries > message.failures &&
    sub.waiting_tasks.some(({ task }) => task === taskOf(message));
  const list = table(listing.rows, (message) => message.offset, [
    isAdmin && checkColumn(listing),
    { label: "Offset", kind: "main", cell: ({ offset }) => link(hrefOf(offset), offset) },
    {
      label: "State",
      cell: (row) => (hasNoHandler(row) ? badge("No handler", "warn") : badge(...badges()[row.state])),
    },
    jobColumn(listing.rows, { isSelectable: true }),
    listing.rows.some(keyText) && { label: "Key", cell: (message) => h("code.clip", {}, keyText(message)) },
    {
      label: "Body and last error",
      kind: "text",
      cell: (message) => [h("code", {}, excerpt(message)), message.error && h("div.failure", {}, message.error)],
    },
    {
      label: "Failures",
      kind: "number",
      cell: ({ failures, outage_failures: free }) => [figure(failures), free && muted(` +${free.count} free`)],
    },
    { label: "Due", kind: "number", cell: ({ state, due }) => (state === "leased" ? muted("–") : time(due)) },
  ]);
  const hasTargets = listing.chosen.size > 0 || listing.rows.length > 0 || listing.next !== null;
  const buttons =
    isAdmin && hasTargets && editButtons(listing, { sub, conditions, offsets: [...listing.chosen.keys()] });
  const content = [
    subscriptionHeader(sub, "messages"),
    jobsCard(jobs.filter((job) => !/redrive|purge/.test(job.action))),
    card(
      "Messages",
      { tools: choices("State", states), isFlush: true },
      filterBar(hrefOf),
      periodBar("Sent"),
      selectionBar(listing, conditions, buttons),
      listBody(listing, describe(conditions).length > 0 ? "No message matches" : "No unfinished messages", list),
    ),
  ];
  return { title: `Messages of ${topic}/${name}`, content };
}

/**
 * The scheduled messages are those of two of the broker's states, so their rows are merged from two lists.
 * @type {(sub: {topic: string, name: string}, conditions: Conditions) => FetchRows<Listed>}
 */
const rowFetcher = (sub, conditions) => async (page, signal) => {
  const states = conditions.state === "scheduled" ? ["retrying", "delayed"] : [conditions.state];
  /** @type {{messages: Listed[], next: Int | null}[]} */
  const lists = await Promise.all(
    states.map((state) => get(subscriptionPath(sub, "messages"), { ...conditions, state, ...page }, signal)),
  );
  const rows = lists.flatMap(({ messages }) => messages).sort((a, b) => Number(a.offset) - Number(b.offset));
  // The page ends where it is full, or where either list may lack a row.
  const ends = [rows[page.limit]?.offset, ...lists.map(({ next }) => next)];
  const end = Math.min(...ends.map((offset) => Number(offset ?? Infinity)));
  return { rows: rows.filter(({ offset }) => Number(offset) < end), next: end === Infinity ? null : end };
};

/** @type {(listing: Listing<Listed>, target: Target) => HTMLElement[]} */
function editButtons(listing, target) {
  if (target.offsets.length === 0 && target.conditions.state === "scheduled")
    return [muted("Tick rows, or choose Retrying or Delayed to change them all.")];
  const which = target.offsets.length > 0 ? "selected" : describe(target.conditions).length > 0 ? "all matches" : "all";
  return [
    listButton(listing, `Run ${which} now`, () => editMessages("run_now", target)),
    listButton(listing, `Reschedule ${which}`, () => editMessages("reschedule", target)),
    listButton(listing, `Dead-letter ${which}`, () => editMessages("dead_letter", target)),
    listButton(listing, `Cancel ${which}`, () => editMessages("cancel", target), "danger"),
  ];
}

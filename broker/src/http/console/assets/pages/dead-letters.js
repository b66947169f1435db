// A subscription's dead letters: grouped by error, then one by one, with the jobs that redrive and purge them.

import { exportLetters, purge, redrive } from "../actions/dead-letters.js";
import { getPage, optional, subscriptionPath } from "../lib/api.js";
import { conditionsOf, describe } from "../lib/conditions.js";
import { excerpt, keyText } from "../lib/content.js";
import { deadGroups } from "../lib/dead-groups.js";
import { h } from "../lib/dom.js";
import { hrefWith, subscriptionHref } from "../lib/location.js";
import { offers } from "../lib/session.js";
import { groupsCard } from "../ui/group-table.js";
import { jobColumn } from "../ui/job-name.js";
import { jobsCard } from "../ui/job-table.js";
import { checkColumn, filterBar, listBody, listButton, loadListing, periodBar, selectionBar } from "../ui/selection.js";
import { loadActivity, loadJobs, subscriptionHeader, topicTrail } from "../ui/subscription-header.js";
import { table } from "../ui/table.js";
import { badge, card, choices, empty, figure, link, notice, pageHeader, time } from "../ui/widgets.js";

/** @import { DeadLetter, View, Visit } from "../types.js" */

/** @type {(visit: Visit, topic: string, name: string) => Promise<View>} */
export async function deadLettersPage(visit, topic, name) {
  const sub = { topic, name };
  const conditions = conditionsOf(visit.query);
  const order = visit.query.order === "newest" ? "newest" : null;
  const [activity, jobs, tally, listing] = await Promise.all([
    // Dead letters outlive their subscription.
    optional(loadActivity(visit, topic, name), [404]),
    loadJobs(visit, topic, name, visit.query.task),
    // The list shows why the conditions are refused.
    optional(deadGroups(visit, sub, conditions), [400, 404]),
    optional(
      loadListing(visit, async (page, signal) => {
        const { items, next } = await getPage(subscriptionPath(sub, "dead"), { ...conditions, order, ...page }, signal);
        return { rows: /** @type {DeadLetter[]} */ (items), next: next && String(next.from) };
      }),
      [404],
    ),
  ]);
  const title = `Dead letters of ${topic}/${name}`;
  // This is where a deleted subscription's page ends up once its last letter has been dealt with.
  if (!listing) {
    const why = h("p", {}, "The subscription does not exist, and none of its dead letters is left.");
    const header = pageHeader({ trail: [["Dead letters", "#/dead"]], title: `${topic}/${name}` });
    return { title, content: [header, card("Dead letters", { isFlush: true }, empty("No dead letters", why))] };
  }
  const isAdmin = offers("admin", topic);
  const hrefOf = (/** @type {DeadLetter} */ { offset, id }) => subscriptionHref(sub, ["dead", offset], { id });
  const list = table(listing.rows, (letter) => letter.offset, [
    isAdmin && checkColumn(listing),
    { label: "Message", kind: "main", cell: (letter) => link(hrefOf(letter), letter.source_offset) },
    jobColumn(listing.rows, { isSelectable: true }),
    listing.rows.some(keyText) && { label: "Key", cell: (letter) => h("code.clip", {}, keyText(letter)) },
    {
      label: "Body and last error",
      kind: "text",
      cell: (letter) =>
        h(
          "a.plain",
          { href: hrefOf(letter), tabindex: -1 },
          h("code", {}, excerpt(letter)),
          h("div.failure", {}, letter.error || letter.reason),
        ),
    },
    { label: "Attempts", kind: "number", cell: (letter) => figure(letter.attempts) },
    { label: "Died", kind: "number", cell: (letter) => time(letter.dead_at) },
  ]);
  const messages = Array.from(listing.chosen.values(), (letter) => letter.source_offset);
  const target = { sub: { ...sub, isDeleted: !activity }, conditions, offsets: [...listing.chosen.keys()], messages };
  const isFiltered = describe(conditions).length > 0;
  const which = listing.chosen.size > 0 ? "selected" : isFiltered ? "all matches" : "all";
  const buttons = (listing.chosen.size > 0 || listing.rows.length > 0 || listing.next !== null) && [
    isAdmin && listButton(listing, `Redrive ${which}`, () => redrive(target), "primary"),
    isAdmin && listButton(listing, `Purge ${which}`, () => purge(target), "danger"),
    listing.chosen.size === 0 && listButton(listing, "Export", () => exportLetters(target)),
  ];
  const orders = choices("Order", [
    { label: "Oldest first", href: hrefWith({ order: null, from: null }), isCurrent: !order },
    { label: "Newest first", href: hrefWith({ order: "newest", from: null }), isCurrent: order !== null },
  ]);
  const content = [
    activity ? subscriptionHeader(activity, "dead") : deletedHeader(topic, name),
    jobsCard(jobs.filter((job) => /redrive|purge/.test(job.action))),
    tally && tally.groups.size > 0 && groupsCard(activity ?? target.sub, tally),
    card(
      "Dead letters",
      { tools: orders, isFlush: true },
      filterBar((offset) => subscriptionHref(sub, ["messages", offset])),
      periodBar("Died"),
      selectionBar(listing, conditions, buttons, ""),
      listBody(
        listing,
        isFiltered ? "No dead letter matches" : "No dead letters",
        list,
        `Searched as far as offset ${listing.next}`,
      ),
    ),
  ];
  return { title, content };
}

/** @type {(topic: string, name: string) => HTMLElement[]} */
const deletedHeader = (topic, name) => [
  pageHeader({ trail: topicTrail(topic), title: name, badges: badge("Deleted", "warn") }),
  notice("info", "The subscription was deleted. Its dead letters can be exported, purged, or redriven to the topic."),
];

// One topic: its subscriptions, its stored messages and its settings.

import { sendMessage } from "../actions/send.js";
import { createSubscription } from "../actions/subscription.js";
import { deleteTopic, editTopic, purgeTopic } from "../actions/topic.js";
import { get, pathOf } from "../lib/api.js";
import { excerpt, keyText } from "../lib/content.js";
import { h } from "../lib/dom.js";
import { count, exactDuration, localTime, parseCount, size } from "../lib/format.js";
import { href, hrefWith, reload, subscriptionHref } from "../lib/location.js";
import { allows, leasedWord, offers } from "../lib/session.js";
import { topicAttention } from "../ui/attention.js";
import { jobColumn } from "../ui/job-name.js";
import { ledgerCard } from "../ui/ledger.js";
import { subscriptionKey } from "../ui/subscription-table.js";
import { PAGE_ROWS, pager, skipped, table, tableFooter } from "../ui/table.js";
import { badge, button, card, empty, facts, figure, link, muted, pageHeader, stats, time } from "../ui/widgets.js";

/** @import { Overview, Stored, Subscription, Topic, View, Visit } from "../types.js" */

/** @type {Record<string, string>} */
const ON_LIMIT = {
  refuse_publish: "Refuse new messages",
  dead_letter: "Dead-letter the oldest",
  drop: "Drop the oldest",
};

/** The number of stored messages on a page. */
const PEEK_ROWS = 10n;

/** @type {(visit: Visit, name: string) => Promise<View>} */
export async function topicPage(visit, name) {
  /** @type {[Topic, Subscription[], Overview]} */
  const [topic, subscriptions, overview] = await Promise.all([
    get(pathOf("topics", name), {}, visit.signal),
    get(pathOf("topics", name, "subscriptions"), {}, visit.signal),
    get("overview", { limit: 0 }, visit.signal),
  ]);
  const isAdmin = offers("admin", name);
  const buttons = [
    allows("read", name) && h("a.button", { href: href(["schedules"], { topic: name }) }, "Schedules"),
    isAdmin && button("Edit", () => editTopic(topic)),
    offers("publish", name) && button("Send a message", () => sendMessage(name), "primary"),
  ];
  const badges = topic.dead_letters !== null && badge("dead letters");
  const removals = isAdmin && [
    button("Purge topic", () => purgeTopic(topic), "small.danger"),
    button("Delete topic", () => deleteTopic(topic), "small.danger"),
  ];
  const add = isAdmin && button("New subscription", () => createSubscription(name), "small");
  const content = [
    pageHeader({ trail: [["Topics", "#/topics"]], title: name, badges, note: topic.rules?.description, buttons }),
    topicAttention(overview, name),
    stats([
      { label: "Published", value: count(topic.next_offset) },
      { label: "Stored", value: count(topic.dead_letters ?? BigInt(topic.next_offset) - BigInt(topic.first_offset)) },
      { label: "Delayed", value: count(topic.delayed) },
      { label: "Unclaimed", value: count(topic.unclaimed) },
      { label: "Size", value: size(topic.bytes) },
    ]),
    card("Subscriptions", { tools: add, isFlush: true }, subscriptionList(subscriptions)),
    allows("read", name) && (await storedMessages(visit, topic)),
    ledgerCard(topic),
    card("Settings", { tools: removals }, settings(topic)),
  ];
  return { title: name, content };
}

/** @param {Subscription[]} all */
function subscriptionList(all) {
  if (all.length === 0)
    return empty("No subscriptions", h("p", {}, "Consumers receive the topic's messages through a subscription."));
  const list = table(all.slice(skipped(), skipped() + PAGE_ROWS), subscriptionKey, [
    {
      label: "Subscription",
      kind: "main",
      cell: (sub) => [link(subscriptionHref(sub), sub.name), " ", sub.mode === "stream" && badge("Stream")],
    },
    { label: "Held back because", kind: "text", cell: (sub) => sub.stalled ?? muted("–") },
    { label: "Backlog", kind: "number", cell: (sub) => figure(sub.backlog) },
    { label: leasedWord(), kind: "number", cell: (sub) => figure(sub.in_flight) },
    {
      label: "Dead",
      kind: "number",
      cell: (sub) =>
        Number(sub.dead) > 0 ? link(subscriptionHref(sub, ["dead"]), figure(sub.dead, "bad")) : figure(0),
    },
  ]);
  return [list, pager(all.length)];
}

/**
 * Lists the newest stored messages, or those from the offset in the URL.
 * @type {(visit: Visit, topic: Topic) => Promise<HTMLElement>}
 */
async function storedMessages({ query, latest }, topic) {
  const first = BigInt(topic.first_offset);
  const before = (/** @type {bigint} */ offset) => (offset - PEEK_ROWS > first ? offset - PEEK_ROWS : first);
  const { from, messages, next, more } = await latest("stored", async (signal) => {
    const start = query.from ? parseCount(query.from, "the offset") : before(BigInt(topic.next_offset));
    return {
      from: start,
      ...(await get(pathOf("topics", topic.name, "messages"), { from: start, limit: PEEK_ROWS }, signal)),
    };
  });
  const list = table(/** @type {Stored[]} */ (messages).toReversed(), (message) => message.offset, [
    {
      label: "Offset",
      kind: "main",
      cell: ({ offset }) => link(href(["topics", topic.name, "offset", offset]), offset),
    },
    jobColumn(messages, { isSelectable: false }),
    { label: "Key", cell: (message) => h("code.clip", {}, keyText(message)) },
    { label: "Body", kind: "text", cell: (message) => h("code", {}, excerpt(message)) },
    { label: "Published", kind: "number", cell: (message) => time(message.published_at) },
  ]);
  const paging = tableFooter("Looking changes nothing.", [
    ["Newer", more && hrefWith({ from: next })],
    ["Older", from > first && hrefWith({ from: before(from) })],
  ]);
  const nothing = empty(
    "No stored messages",
    h("p", {}, "A message is removed once every subscription has finished it, unless the topic has a retention."),
  );
  const tools = button("Refresh", reload, "small");
  return card(
    "Stored messages",
    { tools, isFlush: true },
    messages.length > 0 ? list : nothing,
    (more || from > first) && paging,
  );
}

/** @param {Topic} topic */
function settings({ config, rules, created_at: createdAt }) {
  const hasLimit = config.max_bytes !== null || config.max_messages !== null;
  return facts([
    ["Retention", Number(config.retention_ms) > 0 ? exactDuration(config.retention_ms) : muted("none")],
    ["History", rules?.history_ms ? exactDuration(rules.history_ms) : muted("for the retention")],
    ["Time to live", config.ttl_ms === null ? muted("none") : exactDuration(config.ttl_ms)],
    ["Max messages", config.max_messages === null ? muted("none") : count(config.max_messages)],
    ["Max bytes", config.max_bytes === null ? muted("none") : `${count(config.max_bytes)} (${size(config.max_bytes)})`],
    ["At a limit", hasLimit && ON_LIMIT[config.on_limit]],
    ["Without a subscription", rules?.drop_unsubscribed ? "messages are dropped" : null],
    ["Idempotency window", exactDuration(rules?.idempotency_window_ms ?? 3_600_000)],
    ["Longest unique claim", exactDuration(rules?.unique_max_ms ?? 86_400_000)],
    ["Created", localTime(createdAt)],
  ]);
}

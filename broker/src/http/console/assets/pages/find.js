// The results of the search box: tasks, topics and subscriptions by name, and messages with what has become of them.

import { get, isOutage } from "../lib/api.js";
import { excerpt, keyText } from "../lib/content.js";
import { h } from "../lib/dom.js";
import { count, errorText, plural, sentence, setClock } from "../lib/format.js";
import { href, hrefWith, redraw, reload, subscriptionHref } from "../lib/location.js";
import { searchFor } from "../lib/search.js";
import { hasAny, session } from "../lib/session.js";
import { loadTasks, taskOf } from "../lib/tasks.js";
import { fate, lastError } from "../ui/fate.js";
import { subscriptionLink } from "../ui/subscription-table.js";
import { table, tableFooter } from "../ui/table.js";
import { taskLink } from "../ui/task-table.js";
import {
  actions,
  badge,
  button,
  card,
  choices,
  empty,
  link,
  muted,
  notice,
  pageHeader,
  progress,
  time,
} from "../ui/widgets.js";

/** @import { Search } from "../lib/search.js" */
/** @import { FoundMessage, Overview, Task, TopicOverview, View, Visit } from "../types.js" */

/** The maximum number of tasks, of subscriptions and of topics that are listed. */
const NAMES_MAX = 6;
/** The parameter of the broker's search for each place in which to look. */
const PLACES = { search: "Anywhere", id: "ID", key: "Key", idempotency_key: "Idempotency key", filter: "Header" };
/** The broker's IDs are UUIDs of version 8, which sets them apart from those in payloads. */
const MESSAGE_ID = /^[0-9a-f]{8}-[0-9a-f]{4}-8[0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12}$/i;

/** @type {(visit: Visit) => Promise<View>} */
export async function findPage(visit) {
  const { query, latest } = visit;
  const text = query.q ?? "";
  const usual = MESSAGE_ID.test(text) ? "id" : "search";
  const place = Object.hasOwn(PLACES, query.in) ? query.in : usual;
  const names = text !== "" && (await latest("names", (signal) => findNames(text, signal)));
  const tasks = text !== "" && session.hasTasks ? await findTasks(visit, text) : [];
  visit.signal.throwIfAborted();
  const search = hasAny("read", "admin") ? searchFor({ [place]: text || null }) : null;
  if (search && visit.isPoll && isOutage(search.error)) search.resume();
  if (search)
    await latest("fates", (signal, showPart) => {
      showPart(undefined);
      return search.refresh(signal);
    });
  const places = Object.entries(PLACES).map(([name, label]) => ({
    label,
    href: hrefWith({ in: name === usual ? null : name }),
    isCurrent: name === place,
  }));
  const title = text ? `Results for “${text}”` : "Latest messages";
  const content = [
    pageHeader({ title, buttons: text !== "" && search && choices("Where to look", places) }),
    tasks.length > 0 && card("Tasks", {}, h("div.names", {}, tasks.map(taskLink))),
    names &&
      names.length > 0 &&
      card(
        "Topics and subscriptions",
        {},
        h(
          "div.names",
          {},
          names.map((make) => make()),
        ),
      ),
    search ? results(search) : notice("info", "The token may not read messages, so only names are searched."),
  ];
  return { title, content };
}

/**
 * Returns a function that makes the link for each matching name.
 * @type {(search: string, signal: AbortSignal) => Promise<(() => HTMLElement)[]>}
 */
async function findNames(search, signal) {
  const query = { search, limit: NAMES_MAX };
  /** @type {[Overview, TopicOverview]} */
  const [overview, { topics }] = await Promise.all([
    get("overview", query, signal),
    get("overview/topics", query, signal),
  ]);
  setClock(overview.now);
  return [
    ...topics.map(
      ({ name }) =>
        () =>
          link(href(["topics", name]), name),
    ),
    ...overview.subscriptions.map((sub) => () => subscriptionLink(sub)),
  ];
}

/** @type {(visit: Visit, search: string) => Promise<Task[]>} */
async function findTasks(visit, search) {
  const matches = (await loadTasks(visit)).filter(({ task }) => task?.toLowerCase().includes(search.toLowerCase()));
  // The shortest names are the closest matches.
  return matches.sort((a, b) => (a.task ?? "").length - (b.task ?? "").length).slice(0, NAMES_MAX);
}

/** @param {Search} search */
function results(search) {
  const { messages, examined, remaining, running, next, error } = search;
  const found = `${plural(messages.length, "result")} among ${plural(examined, "message")}, newest first`;
  const toggle = () => {
    if (search.running) search.stop();
    else search.resume();
    redraw();
  };
  const nothing = empty(
    "No message matches",
    h("p", {}, "A finished message can be found only for as long as its topic keeps its history."),
  );
  return [
    search.warnings.map((warning) => notice("warn", sentence(warning))),
    error !== null && notice("bad", errorText(error)),
    messages.map(result),
    next === null && messages.length === 0 && h("div.card", { "data-key": "nothing" }, nothing),
    h(
      "div.search-status",
      { "data-key": "status" },
      h(
        "div.meter",
        { role: "status" },
        muted(running ? `Searching… ${found}` : found),
        running && progress("Searching", examined, examined + remaining),
      ),
      actions(
        muted("The list holds still until you refresh it."),
        next !== null && button(running ? "Stop" : "Keep searching", toggle, "small"),
        button("Refresh", reload, "small"),
      ),
    ),
  ];
}

/** @param {FoundMessage} message */
function result(message) {
  const { topic, offset, subscriptions, more_subscriptions: more } = message;
  const key = keyText(message);
  const task = taskOf(message);
  const jobPage = task && subscriptions.length === 1 && [subscriptions[0].subscription, "messages", offset];
  const tools = [
    task && [muted("queue"), h("code.clip", { title: topic }, topic), muted("·")],
    message.id && [h("code.job-id", {}, message.id), muted("·")],
    key && [muted("key"), h("code.clip", {}, key), muted("·")],
    muted("published ", time(message.published_at), " ·"),
    link(href(["topics", topic, ...(jobPage || ["offset", offset])]), "Open"),
  ];
  const rows = subscriptions.map((story) => ({ story, ...fate(story) }));
  const list = table(rows, ({ story }) => story.subscription, [
    {
      label: "Subscription",
      kind: "main",
      cell: ({ story: { subscription: name } }) => link(subscriptionHref({ topic, name }, ["messages", offset]), name),
    },
    { label: "State", cell: ({ label, tone }) => badge(label, tone) },
    {
      label: "What happened",
      kind: "text",
      cell: ({ story, text }) => {
        const why = story.no_history ?? story.reasons[0];
        const error = lastError(story);
        return h(
          "div.wrapped",
          {},
          text,
          why && [" ", muted(sentence(why.text))],
          error && h("div.failure", {}, `Last error: ${error}`),
        );
      },
    },
  ]);
  return card(
    task ? `Job of ${task}` : `Message ${offset} of ${topic}`,
    { tools, isFlush: true, label: task ? `Job of ${task}, at offset ${offset} of ${topic}` : undefined },
    h("code.excerpt", {}, excerpt(message)),
    rows.length > 0 && list,
    more > 0 && tableFooter(`And ${count(more)} more subscriptions.`, []),
  );
}

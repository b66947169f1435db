// Shows a job's place in a group: a follow-up's parts by state, and a part's link to its follow-up.

import { ApiError, get, optional } from "../lib/api.js";
import { excerpt } from "../lib/content.js";
import { h } from "../lib/dom.js";
import { errorText, localTime, relative } from "../lib/format.js";
import { isWaitingForParts, partsText } from "../lib/groups.js";
import { hrefWith, subscriptionHref } from "../lib/location.js";
import { allows } from "../lib/session.js";
import { queueName } from "../lib/tasks.js";
import { listBody, loadListing } from "./selection.js";
import { table } from "./table.js";
import { badge, card, choices, link, muted, progress } from "./widgets.js";

/** @import { Child } from "../lib/dom.js" */
/** @import { Explanation, FoundPage, Int, Part, Parts, Tone, Visit } from "../types.js" */
/** @typedef {Part & {arguments?: string | null}} Row */

/** @type {Record<Part["state"], [string, Tone | ""]>} */
const STATES = {
  unfinished: ["Unfinished", ""],
  succeeded: ["Succeeded", "good"],
  dead: ["Dead", "bad"],
  removed: ["Removed", "warn"],
};

/** @param {{id: string, topic: string, subscription: string}} job */
const jobHref = ({ id, topic, subscription: name }) => subscriptionHref({ topic, name }, ["id", id]);

/** @type {(story: Explanation | null) => [Child, Child]} */
export const partOfFact = (story) => [
  "Part of",
  story?.part_of && link(jobHref(story.part_of), h("code", {}, story.part_of.id)),
];

/** @type {(visit: Visit, story: Explanation | null) => Promise<HTMLElement | null>} */
export async function partsCard(visit, story) {
  if (!story?.parts || !story.id) return null;
  const { parts, id } = story;
  const wanted = /** @type {Part["state"][]} */ (Object.keys(STATES)).find((state) => state === visit.query.state);
  const all = { label: "All", count: parts.total, href: hrefWith({ state: null, from: null }), isCurrent: !wanted };
  const states = Object.entries(STATES).map(([state, [label]]) => ({
    label,
    count: parts[/** @type {Part["state"]} */ (state)],
    href: hrefWith({ state, from: null }),
    isCurrent: state === wanted,
  }));
  const summary = h(
    "div.parts-summary",
    { "data-key": "summary" },
    h("strong", {}, partsText(parts)),
    progress("Parts that have succeeded", parts.succeeded, parts.total, Number(parts.failed) > 0 ? "warn" : "good"),
    isWaitingForParts(story) && muted(deadlineText(parts)),
  );
  const tools = choices("State of the parts", [all, ...states]);
  return card("Parts", { tools, isFlush: true }, summary, await partList(visit, id, wanted));
}

/** @param {Parts} parts */
function deadlineText({ deadline, partial, failed }) {
  const when = `Its deadline is ${localTime(deadline)}, ${relative(deadline)}.`;
  if (partial) return `${when} It then runs, even if parts have failed or are unfinished.`;
  if (Number(failed) > 0) return `${when} It will become a dead letter, unless you retry the failed parts first.`;
  return `${when} It becomes a dead letter if a part fails, or is unfinished by then.`;
}

/** @type {(visit: Visit, id: string, state?: Part["state"]) => Promise<Child>} */
async function partList(visit, id, state) {
  const known = visit.remember("arguments", () => /** @type {Map<string, string | null>} */ (new Map()));
  /** @type {import("./selection.js").FetchRows<Row>} */
  const fetchRows = async (page, signal) => {
    /** @type {{parts: Part[], next: Int | null}} */
    const { parts, next } = await get("messages/parts", { id, state, ...page }, signal);
    // A job's arguments never change, so each is read once. One request at a time leaves the others a connection.
    for (const part of parts) if (!known.has(part.id)) known.set(part.id, await argumentsOf(part, signal));
    return { rows: parts.map((part) => ({ ...part, arguments: known.get(part.id) })), next };
  };
  try {
    const listing = await loadListing(visit, fetchRows);
    const nothing = state ? `No ${state} parts` : "It has no parts";
    return listBody(listing, nothing, partTable(listing.rows), `Searched up to part ${listing.next}`);
  } catch (error) {
    // The token may lack the right to a part's queue. The rest of the page is still of use.
    if (!(error instanceof ApiError) || ![403, 404].includes(error.status)) throw error;
    return h("div.card-body", {}, muted("The parts cannot be listed. ", errorText(error)));
  }
}

/** @type {(part: Part, signal: AbortSignal) => Promise<string | null>} */
async function argumentsOf({ id, topic }, signal) {
  if (!topic || !allows("read", topic)) return null;
  /** @type {FoundPage | null} */
  const found = await optional(get("messages", { id, topic, limit: 1 }, signal));
  return found?.messages[0] ? excerpt(found.messages[0]) : null;
}

/** @param {Row[]} rows */
const partTable = (rows) =>
  table(rows, (part) => part.index, [
    { label: "Index", cell: (part) => part.index },
    { label: "Part", kind: "main", cell: (part) => link(jobHref(part), part.task ?? "Message") },
    { label: "State", cell: (part) => badge(...STATES[part.state]) },
    { label: "ID", cell: (part) => h("code.job-id", {}, part.id) },
    { label: "Queue", cell: (part) => h("span.clip", {}, queueName(part)) },
    {
      label: "Arguments and last error",
      kind: "text",
      cell: (part) => [
        part.arguments ? h("code", {}, part.arguments) : muted("–"),
        part.error && h("div.failure", {}, part.error),
      ],
    },
  ]);

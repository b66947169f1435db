// A message as its topic stores it, with links to its state in each subscription.

import { sendCopy } from "../actions/send.js";
import { ApiError, get, optional, pathOf, subscriptionPath } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { subscriptionHref } from "../lib/location.js";
import { allows, offers } from "../lib/session.js";
import { loadStory } from "../lib/story.js";
import { isUnfinished } from "../ui/fate.js";
import { bodyCard, detailsCard, headersCard } from "../ui/message-content.js";
import { topicTrail } from "../ui/subscription-header.js";
import { actions, button, link, pageHeader } from "../ui/widgets.js";

/** @import { Query } from "../lib/api.js" */
/** @import { Stored, Subscription, View, Visit } from "../types.js" */

/**
 * Reads a message from its topic, or else from one of the named queue subscriptions. Those can still have it as a dead
 * letter, as a redriven message or in their history.
 * @type {(topic: string, offset: string, names: string[], signal: AbortSignal) => Promise<Stored>}
 */
export async function readMessage(topic, offset, names, signal) {
  const mayRead = allows("read", topic);
  /** @type {(path: string, query: Query) => Promise<Stored | undefined>} */
  const find = async (path, query) => {
    /** @type {{messages: Stored[]}} */
    const { messages } = await get(path, { ...query, limit: 1 }, signal);
    return messages.find((message) => `${message.offset}` === offset);
  };
  /** @type {(sub: {topic: string, name: string}) => Promise<Stored | null | undefined>} */
  const findIn = async (sub) => {
    const story = await loadStory(sub, offset, signal);
    if (isUnfinished(story)) return find(subscriptionPath(sub, "messages"), { from: offset });
    if (!mayRead) return null;
    if (story.dead_letter === null) return find(subscriptionPath(sub, "finished"), { before: BigInt(offset) + 1n });
    return { ...(await get(subscriptionPath(sub, "dead", story.dead_letter), {}, signal)), offset };
  };
  let message = mayRead && (await find(pathOf("topics", topic, "messages"), { from: offset }));
  for (const name of names) message ||= (await optional(findIn({ topic, name }))) ?? undefined;
  if (!message) throw new ApiError(404, `topic ${topic} stores no message at offset ${offset}`);
  return message;
}

/** @type {(topic: string, signal: AbortSignal) => Promise<string[]>} */
export async function loadQueueNames(topic, signal) {
  /** @type {Subscription[]} */
  const subscriptions = await get(pathOf("topics", topic, "subscriptions"), {}, signal);
  return subscriptions.filter((sub) => sub.mode === "queue").map((sub) => sub.name);
}

/** @type {(visit: Visit, topic: string, offset: string) => Promise<View>} */
export async function storedMessagePage(visit, topic, offset) {
  const { message, names } = await visit.latest("message", async (signal) => {
    const names = await loadQueueNames(topic, signal);
    return { message: await readMessage(topic, offset, names, signal), names };
  });
  const links = names.map((name) => link(subscriptionHref({ topic, name }, ["messages", offset]), name));
  const buttons = offers("publish", topic) && button("Send an edited copy", () => sendCopy(topic, message));
  const details = detailsCard(message, [["Its state in", links.length > 0 && actions(links)]]);
  const content = [
    pageHeader({ trail: topicTrail(topic), title: `Message ${offset}`, buttons }),
    h("div.columns", {}, h("div", {}, bodyCard(message)), h("div", {}, details, headersCard(message))),
  ];
  return { title: `Message ${offset} of ${topic}`, content };
}

// A message as its topic stores it, with links to its state in each subscription.

import { sendCopy } from "../actions/send.js";
import { ApiError, get, pathOf, subscriptionPath } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { subscriptionHref } from "../lib/location.js";
import { offers } from "../lib/session.js";
import { bodyCard, detailsCard, headersCard } from "../ui/message-content.js";
import { topicTrail } from "../ui/subscription-header.js";
import { actions, button, link, pageHeader } from "../ui/widgets.js";

/** @import { Stored, Subscription, View, Visit } from "../types.js" */

/**
 * Reads a message from its topic, or else from the history of one of the named queue subscriptions.
 * @type {(topic: string, offset: string, names: string[], signal: AbortSignal) => Promise<Stored>}
 */
export async function peek(topic, offset, names, signal) {
  let page = await get(pathOf("topics", topic, "messages"), { from: offset, limit: 1 }, signal);
  const isFound = () => `${page.messages[0]?.offset}` === offset;
  for (const name of names) {
    if (isFound()) break;
    const query = { before: `${BigInt(offset) + 1n}`, limit: 1 };
    page = await get(subscriptionPath({ topic, name }, "finished"), query, signal);
  }
  if (!isFound()) throw new ApiError(404, `topic ${topic} stores no message at offset ${offset}`);
  return page.messages[0];
}

/** @type {(visit: Visit, topic: string, offset: string) => Promise<View>} */
export async function storedMessagePage(visit, topic, offset) {
  const { message, names } = await visit.latest("message", async (signal) => {
    /** @type {Subscription[]} */
    const subscriptions = await get(pathOf("topics", topic, "subscriptions"), {}, signal);
    const names = subscriptions.filter((sub) => sub.mode === "queue").map((sub) => sub.name);
    return { message: await peek(topic, offset, names, signal), names };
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

// One message of a subscription: why it is where it is, its attempts, and its content.

import { editMessages } from "../actions/messages.js";
import { sendCopy } from "../actions/send.js";
import { get, optional, subscriptionPath } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { count, localTime, relative, sentence } from "../lib/format.js";
import { subscriptionHref } from "../lib/location.js";
import { allows, offers } from "../lib/session.js";
import { bodyCard, detailsCard, headersCard } from "../ui/message-content.js";
import { DEATHS } from "../ui/problems.js";
import { topicTrail } from "../ui/subscription-header.js";
import { timelineCard } from "../ui/timeline.js";
import { badge, button, card, copyable, muted, notice, pageHeader } from "../ui/widgets.js";
import { deadLetterPage } from "./dead-letter.js";
import { peek } from "./stored-message.js";

/** @import { Explanation, Stored, Tone, View, Visit } from "../types.js" */

/** @type {(visit: Visit, topic: string, name: string, offset: string) => Promise<View>} */
export async function messagePage(visit, topic, name, offset) {
  const sub = { topic, name };
  /** @type {Explanation} */
  const story = await get(subscriptionPath(sub, "messages", offset, "explain"), {}, visit.signal);
  if (story.dead_letter !== null && allows("read", topic))
    return deadLetterPage(visit, topic, name, `${story.dead_letter}`);
  const isUnfinished = ["ready", "scheduled", "leased"].includes(story.state);
  const message = await visit.once("message", async () => {
    // A redriven message may be older than any that the topic still stores, so the subscription is asked first.
    const page = isUnfinished
      ? await get(subscriptionPath(sub, "messages"), { from: offset, limit: 1 }, visit.signal)
      : null;
    const listed = /** @type {Stored | undefined} */ (page?.messages[0]);
    return `${listed?.offset}` === offset ? listed : allows("read", topic) && optional(peek(visit, topic, offset));
  });
  const { label, tone, text } = summary(story);
  const isEditable = offers("admin", topic) && isUnfinished && story.state !== "leased";
  const target = { sub, offsets: [offset], conditions: {} };
  const buttons = [
    message &&
      offers("publish", topic) &&
      button("Send an edited copy", () => sendCopy(topic, message, isEditable ? sub : undefined)),
    isEditable && [
      button("Reschedule", () => editMessages("reschedule", target)),
      button("Dead-letter", () => editMessages("dead_letter", target)),
      button("Cancel", () => editMessages("cancel", target), "danger"),
      story.state === "scheduled" && button("Run now", () => editMessages("run_now", target), "primary"),
    ],
  ];
  const reasons = story.reasons.map((reason) =>
    h("li", {}, sentence(reason.text), reason.command && copyable(reason.command)),
  );
  const lastError = story.history.at(-1)?.error;
  const last = {
    tone,
    title: story.state === "scheduled" ? `Attempt ${story.failures + 1} is due` : label,
    at: story.state === "scheduled" ? story.due : null,
  };
  const trail = [...topicTrail(topic), /** @type {[string, string]} */ ([name, subscriptionHref(sub, ["messages"])])];
  const content = [
    pageHeader({ trail, title: `Message ${offset}`, badges: badge(label, tone), buttons }),
    notice(tone, text, lastError && h("pre.error", {}, lastError), reasons.length > 0 && h("ul", {}, reasons)),
    h(
      "div.columns",
      { "data-key": "columns" },
      h(
        "div",
        {},
        timelineCard({ publishedAt: message ? message.published_at : null, ...story, last }),
        isUnfinished &&
          detailsCard(message || null, [
            ["Due", story.state === "scheduled" && story.due && localTime(story.due)],
            ["Failures", `${count(story.failures)} of ${count(story.max_attempts)}`],
            ["Deliveries", count(story.deliveries)],
            ["Redrives", story.redrives > 0 && count(story.redrives)],
          ]),
      ),
      h(
        "div",
        {},
        message
          ? [bodyCard(message), headersCard(message)]
          : card("Body", {}, muted("The topic no longer stores it, or the token may not read it.")),
      ),
    ),
  ];
  return { title: `Message ${offset} of ${topic}/${name}`, content };
}

/** @type {(story: Explanation) => {label: string, tone: Tone, text: string}} */
function summary({ state, finished_as: causes, failures, max_attempts: attempts, due, consumer, dead_reason: reason }) {
  const failed = `${count(failures)} of its ${count(attempts)} attempts failed.`;
  switch (state) {
    case "ready":
      return {
        label: "Ready",
        tone: "info",
        text: `This message is ready for delivery.${failures > 0 ? ` ${failed}` : ""}`,
      };
    case "scheduled":
      if (failures > 0) return { label: "Retrying", tone: "warn", text: `This message waits for a retry. ${failed}` };
      return { label: "Delayed", tone: "info", text: `This message is due ${due ? relative(due) : "later"}.` };
    case "leased":
      return { label: "In flight", tone: "info", text: `This message is leased to ${consumer || "a consumer"}.` };
    case "acked":
      return {
        label: "Finished",
        tone: causes.join() === "acked" ? "good" : "info",
        text: `This message is finished: it was ${causes.join(" or ").replace("_", "-") || "acked or removed"}. No history is kept.`,
      };
    case "dead":
      return {
        label: "Dead",
        tone: "bad",
        text: `This message died${reason ? ` because ${DEATHS[reason] ?? reason}` : ""}.`,
      };
    default:
      return {
        label: "Not here",
        tone: "info",
        text: "The subscription has no message at this offset. It was removed, or has not been published.",
      };
  }
}

// One message of a subscription: why it is where it is or how it has finished, its attempts, and its content.

import { editParts } from "../actions/group.js";
import { editMessages } from "../actions/messages.js";
import { sendCopy } from "../actions/send.js";
import { ApiError, get, optional } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { count, duration, localTime, sentence } from "../lib/format.js";
import { isWaitingForParts } from "../lib/groups.js";
import { amendAddress, subscriptionHref } from "../lib/location.js";
import { allows, offers } from "../lib/session.js";
import { loadStory, mayHaveDied } from "../lib/story.js";
import { ofLimit, taskOf } from "../lib/tasks.js";
import { fate, isUnfinished, lastError } from "../ui/fate.js";
import { jobHeading } from "../ui/job-name.js";
import { bodyCard, detailsCard, headersCard } from "../ui/message-content.js";
import { partOfFact, partsCard } from "../ui/parts.js";
import { reportCards, savedCards } from "../ui/reports.js";
import { topicTrail } from "../ui/subscription-header.js";
import { outcomeStep, timelineCard } from "../ui/timeline.js";
import { badge, button, card, copyable, errorBox, muted, notice, pageHeader } from "../ui/widgets.js";
import { deadLetterView, loadLetter } from "./dead-letter.js";
import { loadQueueNames, readMessage, storedMessagePage } from "./stored-message.js";

/** @import { View, Visit } from "../types.js" */

/**
 * Shows a dead letter, or once that is gone, what has become of its message. The address keeps the message's ID for
 * that, so that it can be shared.
 * @type {(visit: Visit, topic: string, name: string, offset: string) => Promise<View>}
 */
export async function deadLetterPage(visit, topic, name, offset) {
  const { id } = visit.query;
  const letter = await loadLetter(visit, { topic, name }, offset);
  visit.signal.throwIfAborted();
  if (letter && !id) amendAddress({ id: letter.id });
  if (letter && (!id || id === letter.id)) return deadLetterView(visit, { topic, name }, letter);
  if (!id) throw new ApiError(404, `${topic}/${name} has no dead letter at offset ${offset}`);
  return messageByIdPage(visit, topic, name, id);
}

/** @type {(visit: Visit, topic: string, name: string, id: string) => Promise<View>} */
export async function messageByIdPage(visit, topic, name, id) {
  const query = { id, topic, subscription: name };
  const { offset } = await get("messages/state", query, visit.signal);
  if (offset === null) throw new ApiError(404, `the broker no longer knows the job ${id}`);
  return messagePage(visit, topic, name, `${offset}`);
}

/**
 * Shows a message of which only the topic is known: as a job if the topic has one queue, and otherwise as it is stored.
 * @type {(visit: Visit, topic: string, offset: string) => Promise<View>}
 */
export async function jobPage(visit, topic, offset) {
  const names = await loadQueueNames(topic, visit.signal);
  return names.length === 1 ? messagePage(visit, topic, names[0], offset) : storedMessagePage(visit, topic, offset);
}

/** @type {(visit: Visit, topic: string, name: string, offset: string) => Promise<View>} */
export async function messagePage(visit, topic, name, offset) {
  const sub = { topic, name };
  const story = await loadStory(sub, offset, visit.signal);
  const letter =
    story.dead_letter !== null && allows("read", topic) && (await loadLetter(visit, sub, story.dead_letter));
  if (letter) return deadLetterView(visit, sub, letter);
  const isOpen = isUnfinished(story);
  const message = await visit.latest(`message ${offset} ${isOpen}`, (signal) =>
    optional(readMessage(topic, offset, [name], signal)),
  );
  const { label, tone, text } = fate(story);
  const isAdmin = offers("admin", topic);
  const isEditable = isAdmin && isOpen && story.state !== "leased";
  const mayRunAgain = isAdmin && story.state === "acked" && Boolean(message);
  const isWaiting = isWaitingForParts(story);
  const isScheduled = story.state === "scheduled" && !isWaiting;
  const { id, parts } = story;
  const list = isOpen ? "messages" : "finished";
  const job = await jobHeading(visit, sub, { task: story.task ?? (message ? taskOf(message) : null), id, list });
  const target = {
    sub,
    offsets: [offset],
    conditions: {},
    parts,
    jobId: job && id,
    hasDied: !isOpen && mayHaveDied(story),
  };
  const followUp = isAdmin && id !== null && { sub, offset, id };
  const buttons = [
    message &&
      !isWaiting &&
      offers("publish", topic) &&
      button("Send an edited copy", () => sendCopy(topic, message, isEditable ? sub : undefined)),
    isEditable && [
      !isWaiting && button("Reschedule", () => editMessages("reschedule", target)),
      button("Dead-letter", () => editMessages("dead_letter", target)),
      button("Cancel", () => editMessages("cancel", target), "danger"),
      isScheduled && button("Run now", () => editMessages("run_now", target), "primary"),
    ],
    isAdmin &&
      story.state === "leased" &&
      button("Cancel", () => editMessages("cancel", target, { isRunning: true }), "danger"),
    followUp && [
      !isOpen && Number(parts?.unfinished) > 0 && button("Cancel parts", () => editParts("cancel", followUp), "danger"),
      isOpen && Number(parts?.dead) > 0 && button("Retry dead parts", () => editParts("retry", followUp), "primary"),
    ],
    mayRunAgain && button("Run again", () => editMessages("run_again", target), target.hasDied ? "" : "primary"),
  ];
  const reasons = [...story.reasons, ...(story.no_history ? [story.no_history] : [])].map((reason) =>
    h("li", {}, sentence(reason.text), reason.command && copyable(reason.command)),
  );
  const error = story.outcome !== "acked" && lastError(story);
  const last = story.outcome
    ? outcomeStep(story.outcome, story.finished_at, story.finished_by)
    : isScheduled
      ? { tone, title: `Attempt ${story.failures + 1} is due`, at: story.due }
      : { tone, title: label };
  const trail = [...topicTrail(topic), /** @type {[string, string]} */ ([name, subscriptionHref(sub, [list])])];
  const content = [
    pageHeader({ trail, title: `Message ${offset}`, ...job?.header, badges: badge(label, tone), buttons }),
    notice(tone, text, error && errorBox(error), reasons.length > 0 && h("ul", {}, reasons)),
    await partsCard(visit, story),
    h(
      "div.columns",
      { "data-key": "columns" },
      h(
        "div",
        {},
        timelineCard({ publishedAt: message ? message.published_at : null, ...story, last }),
        (isOpen || story.outcome) &&
          detailsCard(
            message ? { id: story.id, ...message } : null,
            [
              partOfFact(story),
              ["Due", isScheduled && story.due && localTime(story.due)],
              ["Finished", story.finished_at && localTime(story.finished_at)],
              [isOpen ? "Running for" : "Ran for", story.duration_ms !== null && duration(story.duration_ms)],
              ["Failures", ofLimit(story.failures, story.max_attempts)],
              ["Deliveries", count(story.deliveries)],
              ["Redrives", story.redrives > 0 && count(story.redrives)],
              ["Offset", job && offset],
            ],
            sub,
          ),
      ),
      h(
        "div",
        {},
        reportCards(story),
        savedCards(story),
        message
          ? [bodyCard(message), headersCard(message)]
          : card("Body", {}, muted("The topic no longer stores it, or the token may not read it.")),
      ),
    ),
  ];
  return { title: `Message ${offset} of ${topic}/${name}`, ...job?.view, content };
}

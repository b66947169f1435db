// Puts into words what has become of a message in one subscription.

import { count, plural, relative } from "../lib/format.js";
import { isWaitingForParts } from "../lib/groups.js";
import { leasedWord } from "../lib/session.js";
import { hasLostItsLetter } from "../lib/story.js";
import { ATTEMPTS_UNLIMITED } from "../lib/tasks.js";
import { DEATHS } from "./problems.js";

/** @import { Attempt, Explanation, FoundMessage, Tone } from "../types.js" */
/** @typedef {Omit<FoundMessage["subscriptions"][number], "subscription">} Story */
/** @typedef {NonNullable<Explanation["outcome"]>} Outcome */

/** @type {Record<Outcome, {label: string, tone: Tone, phrase: string}>} */
export const OUTCOMES = {
  acked: { label: "Succeeded", tone: "good", phrase: "succeeded" },
  dead: { label: "Dead", tone: "bad", phrase: "became a dead letter" },
  cancelled: { label: "Cancelled", tone: "warn", phrase: "was cancelled" },
  filtered: { label: "Filtered", tone: "info", phrase: "was excluded by the filter" },
  expired: { label: "Expired", tone: "warn", phrase: "expired" },
  dropped: { label: "Dropped", tone: "warn", phrase: "was dropped at the topic's limit" },
  purged: { label: "Purged", tone: "warn", phrase: "was purged" },
  skipped: { label: "Skipped", tone: "warn", phrase: "was skipped" },
  replaced: { label: "Replaced", tone: "info", phrase: "was replaced by a newer message with its coalesce key" },
};

/** @type {Record<string, string>} */
const ENDINGS = {
  nack: "failed",
  reject: "was rejected",
  processing_timeout: "timed out",
  worker_lost: "ended with the loss of its worker",
};

/** @param {Attempt} attempt */
export const ending = ({ outcome, cause }) => ENDINGS[cause ?? outcome] ?? outcome.replaceAll("_", " ");

/** @param {string | null} name */
export const consumerName = (name) => name || "an unnamed consumer";

/**
 * Names the consumer or the token behind an outcome, if there is one.
 * @type {(outcome: Outcome, name: string | null) => string}
 */
export const byWhom = (outcome, name) => (name ? `${["acked", "dead"].includes(outcome) ? "on" : "by"} ${name}` : "");

/** @param {Story} story */
export const isUnfinished = ({ state }) => ["ready", "scheduled", "leased"].includes(state);

/**
 * Returns the text of the last failure, whether or not that cost an attempt.
 * @param {Story} story
 */
export function lastError({ history, outage_failures: free }) {
  const counted = history.at(-1);
  return (free && (!counted || Date.parse(free.last_at) > Date.parse(counted.at)) ? free : counted)?.error;
}

/** @type {(story: Story) => {label: string, tone: Tone, text: string}} */
export function fate(story) {
  const { state, outcome, failures, due, outage_failures: free } = story;
  const times = ["once", "twice"][failures - 1] ?? `${count(failures)} times`;
  // A redrive or a rerun resets the count.
  const again = story.redrives > 0 || story.earlier.length > 0 ? " after it was queued again" : "";
  const failed =
    story.max_attempts === ATTEMPTS_UNLIMITED
      ? `It has failed ${times}`
      : `${count(failures)} of its ${count(story.max_attempts)} attempts failed`;
  const excused = free ? ` ${plural(free.count, "outage error")} cost it no attempt.` : "";
  const soFar = (failures > 0 ? ` ${failed}${again}.` : "") + excused;
  if (outcome || state === "dead") {
    const { label, tone, phrase } = OUTCOMES[outcome ?? "dead"];
    const because = story.dead_reason && `because ${DEATHS[story.dead_reason] ?? story.dead_reason}`;
    const start = failures > 0 ? `It failed ${times}${again}, and then` : "It";
    const when = story.finished_at && relative(story.finished_at);
    const words = [start, phrase, when, byWhom(outcome ?? "dead", story.finished_by), because];
    const text = `${words.filter(Boolean).join(" ")}.${excused}`;
    if (!hasLostItsLetter(story)) return { label, tone, text };
    const since = "Its dead letter has since been replaced by an edited copy, redriven to the topic, or removed.";
    return { label: "Dead letter gone", tone: "warn", text: `${text} ${since}` };
  }
  switch (state) {
    case "ready":
      return { label: "Ready", tone: "info", text: `It is ready for delivery.${soFar}` };
    case "scheduled":
      if (isWaitingForParts(story)) return { label: "Waiting", tone: "info", text: "It runs after its parts." };
      if (failures > 0 || free) return { label: "Retrying", tone: "warn", text: `It waits for a retry.${soFar}` };
      return { label: "Delayed", tone: "info", text: `It is due ${due ? relative(due) : "later"}.` };
    case "leased":
      return { label: leasedWord(), tone: "info", text: `It is with ${consumerName(story.consumer)}.${soFar}` };
    case "acked": {
      const causes = story.finished_as.join(" or ").replace("_", "-") || "acked or removed";
      return {
        label: "Finished",
        tone: causes === "acked" ? "good" : "info",
        text: `It is finished: it was ${causes}.`,
      };
    }
    default:
      return {
        label: "Not here",
        tone: "info",
        text: "The subscription has no message at this offset. It was removed, or has not been published.",
      };
  }
}

// Puts into words what a purge, a deletion, a seek or an update would do to messages.

import { plural } from "../lib/format.js";

/** @import { Int } from "../types.js" */

/** @type {Record<string, (messages: (noun: string) => string) => string>} */
const EFFECTS = {
  removed: (some) => `Removes ${some("stored message")}.`,
  dropped: (some) => `Loses ${some("unfinished message")}.`,
  kept: (some) =>
    `Leaves ${some("unfinished message")} for the next subscription, without this one's attempts and postponements.`,
  skipped: (some) => `Skips ${some("unfinished message")}.`,
  replayed: (some) => `Delivers ${some("finished message")} again.`,
  returned_kept: (some) => `Keeps ${some("redriven or rerun message")} from before the target.`,
  scheduled_kept: (some) => `Keeps ${some("earlier message")} due after that time.`,
  dead_lettered: (some) => `Dead-letters ${some("message")}.`,
  expire_before_due: (some) => `Lets ${some("scheduled message")} expire before delivery.`,
  dead_letters_left: (some) => `Leaves ${some("dead letter")} behind that cannot be redriven.`,
};

/** @param {Record<string, Int>} response A response to a request with `preview`. */
export function impact(response) {
  /** @type {Record<string, Int>} */
  const counts = { ...response, dropped: Number(response.dropped ?? 0) - Number(response.kept ?? 0) };
  const effects = Object.entries(EFFECTS).filter(([name]) => Number(counts[name] ?? 0) > 0);
  const sentences = effects.map(([name, say]) => say((noun) => plural(counts[name], noun)));
  if (!counts.exact) sentences.push("A filter will skip the messages that do not match it.");
  const text = sentences.join(" ");
  return { text: text || "No message is lost.", isHarmful: text !== "" };
}

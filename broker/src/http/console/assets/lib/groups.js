// Puts a group into words: the counts of a follow-up's parts, and what an action on the follow-up does to them.

import { count, plural } from "./format.js";

/** @import { Explanation, Parts } from "../types.js" */

/** @param {Pick<Explanation, "reasons">} story */
export const isWaitingForParts = ({ reasons }) => reasons.some(({ code }) => code === "parts");

/** @param {Parts} parts */
export function partsText({ succeeded, total, dead, removed }) {
  const failures = Object.entries({ dead, removed }).filter(([, number]) => Number(number) > 0);
  const phrases = failures.map(([state, number]) => `${count(number)} ${state}`);
  return [`${count(succeeded)} of ${count(total)}`, ...phrases].join(", ");
}

/** @param {Parts} parts */
export function cancelEffect({ unfinished }) {
  if (Number(unfinished) === 0) return "All its parts have ended, and stay as they are.";
  return `This also cancels its ${plural(unfinished, "unfinished part")}, including running ones and nested groups.`;
}

/** @param {Parts} parts */
export function retryEffect({ dead, removed, unfinished, partial }) {
  const waits = Number(dead) + Number(unfinished) > 0;
  const sentences = [
    Number(dead) > 0 ? `This also retries its ${plural(dead, "dead part")}, and no other.` : "No part runs again.",
    waits && "It then waits for its parts again, with a new deadline.",
    Number(removed) > 0 &&
      !partial &&
      `It will die again because of its ${plural(removed, "removed part")}, which you must run again first.`,
  ];
  return sentences.filter(Boolean).join(" ");
}

/**
 * Says what an action on many jobs does to the parts of the follow-ups among them, if anything.
 * @type {(action: "retry" | "cancel", parts?: number) => string}
 */
export function reachText(action, parts = 0) {
  const [verb, state] = action === "cancel" ? ["cancels", "unfinished"] : ["retries", "dead"];
  if (parts === 0) return "";
  // The broker counts a part that is selected itself among the matches too.
  return ` This also ${verb} ${plural(parts, `${state} part`)} of the follow-ups among them, less any already counted.`;
}

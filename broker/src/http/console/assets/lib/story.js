// Loads the broker's explanation of what has become of a message in one subscription.

import { call, subscriptionPath } from "./api.js";

/** @import { Explanation, Int } from "../types.js" */

/**
 * Returns the explanation. Its result, progress and saved values are JSON text, exactly as the handler wrote them.
 * @type {(sub: {topic: string, name: string}, offset: Int, signal: AbortSignal) => Promise<Explanation>}
 */
export const loadStory = (sub, offset, signal) =>
  call("GET", subscriptionPath(sub, "messages", offset, "explain"), {
    signal,
    verbatim: ["result", "progress", "value"],
  });

/**
 * Returns whether a message has died, and its dead letter is gone. The broker does not record where to.
 * @param {Pick<Explanation, "state" | "outcome">} story
 */
export const hasLostItsLetter = ({ state, outcome }) => state === "acked" && outcome === "dead";

/**
 * Returns whether a finished message has died, or may have because its history is not kept.
 * @param {Pick<Explanation, "outcome" | "finished_as">} story
 */
export const mayHaveDied = ({ outcome, finished_as: causes }) =>
  outcome === null ? causes.includes("dead_lettered") : outcome === "dead";

// Puts into words what a purge, a deletion, a seek or an update would do to messages, and holds it to that.

import { ApiError, call } from "../lib/api.js";
import { plural } from "../lib/format.js";
import { Recount } from "../ui/dialog.js";

/** @import { Query } from "../lib/api.js" */
/** @import { Int } from "../types.js" */

const ARRIVED =
  "messages have arrived since the first count, so nothing was changed. If you go on, those that arrive until then are affected too";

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

/**
 * Returns the preview of a request, and the request itself, which discards no message that has arrived since. On a busy
 * topic every count is outdated by the time of the press, so after one refusal the preview warns of later messages instead.
 * @type {(method: string, path: string) => CountedRequest}
 * @typedef {{query?: Query, body?: object, signal?: AbortSignal}} Options
 * @typedef {object} CountedRequest
 * @property {(options: Options) => Promise<ReturnType<typeof impact> & {counts: Record<string, Int>, warnings: string[]}>} preview
 * @property {(options?: Options) => Promise<Record<string, Int>>} run
 */
export function countedRequest(method, path) {
  /** @type {Int | undefined} */
  let position;
  let isBusy = false;
  return {
    async preview({ query, body, signal }) {
      const counts = await call(method, path, { query: { ...query, preview: true }, body, signal });
      position = isBusy ? undefined : counts.position;
      return { ...impact(counts), counts, warnings: isBusy && counts.position !== undefined ? [ARRIVED] : [] };
    },
    async run({ query, body } = {}) {
      try {
        return await call(method, path, { query: { ...query, position }, body });
      } catch (error) {
        if (position === undefined || !(error instanceof ApiError) || error.status !== 409) throw error;
        isBusy = true;
        throw new Recount();
      }
    },
  };
}

// Counts the messages or dead letters that a job would change.

import { call } from "../lib/api.js";
import { describe } from "../lib/conditions.js";
import { count } from "../lib/format.js";

/** @import { Work } from "../ui/dialog.js" */
/** @import { Field } from "../ui/form.js" */
/** @import { Conditions, Int, Parts } from "../types.js" */
/**
 * A request that has `counted` changes no other messages than those of this count, and the `parts` of its follow-ups.
 * @typedef {{matched: number, skipped: number, parts?: number, counted?: string, warnings?: string[]}} Matches
 */
/**
 * The rows that an action applies to: those at `offsets`, or without any, all that meet the conditions. The
 * offsets of dead letters differ from those of their `messages`, which the lists show. One job has its `jobId`, and one
 * follow-up its `parts`. `hasDied` says that a finished message among them ended as a dead letter.
 * @typedef {{sub: {topic: string, name: string, isDeleted?: boolean}, offsets: Int[], messages?: Int[],
 *   conditions: Conditions, parts?: Parts | null, jobId?: string | null, hasDied?: boolean}} Target
 */

/** @type {Field} */
export const RATE_FIELD = { name: "rate", label: "Rate", placeholder: "no limit; or such as 100/s", isHalf: true };

/**
 * Returns a function that counts the matches of a job. It keeps its result, so typing starts no new count.
 * @type {(path: string, body: object) => (work: Work) => Promise<Matches>}
 */
export function matchCounter(path, body) {
  /** @type {Matches} */
  const total = { matched: 0, skipped: 0 };
  /** @type {Int | null} */
  let from = 0;
  let room = Infinity;
  return async ({ signal, report }) => {
    while (from !== null) {
      /** @type {Matches & {next: Int | null, room?: Int}} */
      const part = await call("POST", path, {
        query: { preview: true, from },
        body: { ...body, counted: total.counted },
        signal,
      });
      signal.throwIfAborted();
      if (room === Infinity && part.room !== undefined) room = total.matched + Number(part.room);
      const fitting = Math.min(part.matched, room - total.matched);
      total.matched += fitting;
      total.skipped += part.skipped + part.matched - fitting;
      total.parts = (total.parts ?? 0) + (part.parts ?? 0);
      total.counted = part.counted;
      total.warnings = part.warnings;
      from = part.next;
      if (from !== null) report(`Counting… ${count(total.matched)} so far`);
    }
    return total;
  };
}

/**
 * Returns the fields that limit a bulk action to a count.
 * @param {Matches} matches
 */
export const boundOf = ({ matched, counted }) => ({ limit: matched, counted });

/** @param {Target} target */
export function scopeText({ sub, offsets, messages, conditions, jobId }) {
  const place = `${sub.topic}/${sub.name}`;
  if (jobId) return `Job ${jobId} in ${place}.`;
  if (offsets.length > 0) {
    const s = offsets.length > 1 ? "s" : "";
    const aside = messages ? ` The command takes the dead-letter offset${s} instead.` : "";
    return `Message${s} ${(messages ?? offsets).join(", ")} of ${place}.${aside}`;
  }
  const phrases = describe(conditions);
  return phrases.length > 0 ? `All in ${place} with ${phrases.join(", ")}.` : `All in ${place}.`;
}

// Runs, reschedules, cancels and dead-letters unfinished messages: chosen ones at once, or all matches as a job. Also
// runs chosen finished messages again.

import { call, subscriptionPath } from "../lib/api.js";
import { command } from "../lib/command.js";
import { flagsOf } from "../lib/conditions.js";
import { plural } from "../lib/format.js";
import { cancelEffect, reachText, retryEffect } from "../lib/groups.js";
import { leasedWord } from "../lib/session.js";
import { loadStory } from "../lib/story.js";
import { openAction } from "../ui/dialog.js";
import { RATE_FIELD, boundOf, matchCounter, scopeText } from "./matches.js";

/** @import { Work } from "../ui/dialog.js" */
/** @import { Int, Parts } from "../types.js" */
/** @import { Matches, Target } from "./matches.js" */

const EDITS = {
  run_now: { verb: "Run", done: "Made due", effect: "will be due at once", isDestructive: false },
  run_again: {
    verb: "Run",
    done: "Queued again",
    effect: "will be delivered once more, to this subscription only and with attempts reset",
    isDestructive: false,
  },
  reschedule: { verb: "Reschedule", done: "Rescheduled", effect: "will get the new due time", isDestructive: false },
  dead_letter: {
    verb: "Dead-letter",
    done: "Dead-lettered",
    effect: "will move to the dead letters",
    isDestructive: true,
  },
  cancel: {
    verb: "Cancel",
    done: "Cancelled",
    effect: "will never be delivered, and will leave no dead letter",
    isDestructive: true,
  },
};

/** @type {Record<string, (parts: Parts) => string>} What each edit of a follow-up does to its parts. */
const GROUP_EFFECTS = { cancel: cancelEffect, run_again: retryEffect, dead_letter: () => "Its parts go on." };

const DIED_WARNING =
  "a message that died runs with its original body, even if an edited copy has replaced its dead letter and has already run";
/** The count of a rescheduling does not depend on the time, but one that has passed would get a warning. */
const ANY_DELAY_MS = 60_000;

/** @type {(action: keyof typeof EDITS, target: Target, options?: {isRunning: boolean}) => void} */
export function editMessages(action, target, options) {
  const { sub, offsets, conditions, parts, jobId, hasDied } = target;
  const noun = jobId ? "job" : "message";
  const { verb, done, effect, isDestructive } = EDITS[action];
  const isJob = offsets.length === 0;
  const path = subscriptionPath(sub, "messages", isJob ? "jobs" : "edit");
  const selection = { action, ...(isJob ? conditions : { offsets: offsets.map(BigInt) }) };
  const counter = (/** @type {true | undefined} */ running) => {
    const body = { ...selection, running, delay_ms: action === "reschedule" ? ANY_DELAY_MS : undefined };
    if (isJob) return matchCounter(path, body);
    return async (/** @type {Work} */ { signal }) => {
      /** @type {{results: {offset: Int, result: string}[]}} */
      const { results } = await call("POST", path, { query: { preview: true }, body, signal });
      const chosen = results.filter(({ result }) => result === "changed").map(({ offset }) => BigInt(offset));
      const reached = parts ? 0 : await countParts(action, sub, chosen, signal);
      return { matched: chosen.length, skipped: offsets.length - chosen.length, parts: reached, chosen };
    };
  };
  const countWaiting = counter(undefined);
  const countWithRunning = counter(true);
  const adverb = action.startsWith("run_") ? action.replace("run_", " ") : "";
  /** The fields that limit the request to the messages that the dialog has counted. */
  let bound = {};
  openAction({
    title: `${verb} ${jobId ? "this job" : offsets.length === 1 ? `message ${offsets[0]}` : "messages"}${adverb}`,
    intro: scopeText(target),
    confirm: verb,
    isDestructive,
    fields: [
      action === "reschedule" && { name: "delay", label: "Due in", value: "1h", isRequired: true, isHalf: true },
      isJob && RATE_FIELD,
      action === "cancel" && {
        name: "running",
        label: `Cancel a ${noun} even if it is running`,
        type: "checkbox",
        value: options?.isRunning ? "on" : "",
      },
    ],
    command({ delay, rate, running }) {
      const flags = isJob ? { all: true, ...flagsOf(conditions) } : { offset: offsets };
      return command(`message ${action.replace("_", "-")}`, [sub.topic, sub.name], {
        ...flags,
        in: delay,
        rate: rate || null,
        running: Boolean(running),
      });
    },
    async preview({ running }, work) {
      /** @type {Matches & {chosen?: bigint[]}} */
      const matches = await (running ? countWithRunning : countWaiting)(work);
      const { matched, skipped, warnings, chosen } = matches;
      bound = chosen ? { offsets: chosen } : boundOf(matches);
      const waiting = running ? "already finished" : `${leasedWord().toLowerCase()} or finished`;
      const why = action === "run_again" ? "unfinished, dead, no longer stored, or over the topic's limit" : waiting;
      const rest = skipped > 0 ? ` This leaves out ${plural(skipped, noun)}: ${why}.` : "";
      const warning = running ? " A running handler loses its lease, but the work that it has done is not undone." : "";
      const messages = plural(matched, noun);
      const group =
        parts && matched > 0 && action in GROUP_EFFECTS
          ? ` ${GROUP_EFFECTS[action](parts)}`
          : reachText(action === "cancel" ? action : "retry", matches.parts);
      return {
        text: `${messages} ${effect}.${group}${warning}${rest}`,
        confirm: `${verb} ${messages}${action === "run_again" ? adverb : ""}`,
        isPointless: matched === 0,
        warnings: hasDied && matched > 0 ? [DIED_WARNING] : warnings,
      };
    },
    async run({ delay, rate, running }) {
      const more = { delay, rate: rate || undefined, ...bound };
      const result = await call("POST", path, { body: { ...selection, ...more, running: running ? true : undefined } });
      if (isJob) return `Started bulk action ${result.job}.`;
      const late = result.results.length - result.changed;
      const changed = result.changed > 0 ? `${done}: ${plural(result.changed, noun)}.` : "Nothing was changed.";
      return late > 0
        ? `${changed} It was too late for ${plural(late, noun)}, which had started or ended meanwhile.`
        : changed;
    },
  });
}

/**
 * Counts the parts that an edit of these messages reaches. The preview of a bulk action has that number itself.
 * @type {(action: string, sub: Target["sub"], offsets: bigint[], signal: AbortSignal) => Promise<number>}
 */
async function countParts(action, sub, offsets, signal) {
  if (action !== "cancel" && action !== "run_again") return 0;
  let total = 0;
  for (const offset of offsets) {
    const { parts } = await loadStory(sub, `${offset}`, signal);
    total += Number(parts?.[action === "cancel" ? "unfinished" : "dead"] ?? 0);
  }
  return total;
}

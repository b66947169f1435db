// Shows a message's life as a timeline: its publication, each failed attempt with its error, how it has finished before,
// and where it is now.

import { h } from "../lib/dom.js";
import { capitalized, duration, localTime, plural, relative } from "../lib/format.js";
import { OUTCOMES, byWhom, consumerName, ending } from "./fate.js";
import { stackTrace } from "./reports.js";
import { badge, card, errorBox, muted } from "./widgets.js";

/** @import { Child } from "../lib/dom.js" */
/** @import { Outcome } from "./fate.js" */
/** @import { Attempt, EarlierOutcome, Explanation, Parts, Tone } from "../types.js" */
/** @typedef {{tone: Tone | "", title: Child, at?: string | null, detail?: Child}} Step */

/** The broker keeps this many failures of one run, and twice as many of all runs. */
const FAILURES_KEPT = 10;

/**
 * @param {{publishedAt?: string | null, earlier: EarlierOutcome[], failures: number, redrives: number,
 *   history: Attempt[], last: Step, stacks: Explanation["stacks"], outage_failures: Explanation["outage_failures"],
 *   parts?: Parts | null}} life
 */
export function timelineCard(life) {
  const { publishedAt, earlier, failures, redrives, history, last, stacks, outage_failures: free, parts } = life;
  /** @type {Step[]} */
  const steps = publishedAt ? [{ tone: "", title: "Published", at: publishedAt }] : [];
  const recorded = earlier.reduce((sum, run) => sum + run.history.length, history.length);
  for (const run of earlier) {
    // The broker keeps no count for an earlier run, so its attempts have numbers only if none can be missing.
    const isWhole = run.history.length < FAILURES_KEPT && recorded < 2 * FAILURES_KEPT;
    if (!isWhole) steps.push({ tone: "", title: muted("Any earlier failures are no longer recorded") });
    steps.push(...attemptSteps(run.history, isWhole ? 0 : null, stacks, parts));
    steps.push(outcomeStep(run.outcome, run.at, run.by), { tone: "info", title: "Queued again" });
  }
  if (earlier.length === 0 && redrives > 0) {
    steps.push({ tone: "info", title: "Queued again", detail: muted("Its attempts before that are not recorded.") });
  }
  const omitted = Math.max(failures - history.length, 0);
  if (omitted > 0) steps.push({ tone: "", title: muted(`${plural(omitted, "earlier failure")}, no longer recorded`) });
  const attempts = attemptSteps(history, omitted, stacks, parts);
  if (free) {
    const before = history.filter(({ at }) => Date.parse(at) < Date.parse(free.last_at));
    attempts.splice(before.length, 0, outageStep(free));
  }
  const items = [...steps, ...attempts, last].map(({ tone, title, at, detail }) =>
    h(`li.${tone}`, {}, h("div.step", {}, h("strong", {}, title), at && clockTime(at)), detail),
  );
  return card("Timeline", {}, h("ol.timeline", {}, items));
}

/** @type {(outcome: Outcome, at: string | null, by: string | null) => Step} */
export function outcomeStep(outcome, at, by) {
  const { tone, phrase } = OUTCOMES[outcome];
  return { tone, title: capitalized(phrase.replace(/^was /, "")), at, detail: by && muted(byWhom(outcome, by)) };
}

/** @type {(free: NonNullable<Explanation["outage_failures"]>) => Step} */
function outageStep({ count, first_at: first, last_at: at, code, error }) {
  return {
    tone: "warn",
    title: [`${plural(count, "outage error")}, at no cost `, code !== 0 && badge(`code ${code}`)],
    at,
    detail: [errorBox(error), count > 1 && muted(`the first at ${localTime(first)}`)],
  };
}

/** @type {(history: Attempt[], before: number | null, stacks: Explanation["stacks"], parts?: Parts | null) => Step[]} */
function attemptSteps(history, before, stacks, parts) {
  return history.map((attempt, at) => {
    const error = attempt.error && errorBox(attempt.error);
    // The broker records the failure of a group as a rejection without a consumer.
    if (parts && attempt.outcome === "reject" && !attempt.consumer && Number(attempt.duration_ms) === 0)
      return { tone: "warn", title: "Stopped waiting for its parts", at: attempt.at, detail: error };
    const name = before === null ? "An attempt" : `Attempt ${before + at + 1}`;
    return {
      tone: "warn",
      title: [`${name} ${ending(attempt)} `, attempt.code !== 0 && badge(`code ${attempt.code}`)],
      at: attempt.at,
      detail: [
        error,
        stackTrace(stacks, attempt.at),
        muted(`after ${duration(attempt.duration_ms)}, on ${consumerName(attempt.consumer)}`),
      ],
    };
  });
}

/**
 * Shows the time of day, because steps that are seconds apart would all read as "1h ago".
 * @param {string} at
 */
function clockTime(at) {
  const date = new Date(at);
  const isToday = date.toDateString() === new Date().toDateString();
  const text = date.toLocaleString(undefined, { dateStyle: isToday ? undefined : "medium", timeStyle: "medium" });
  return h("time", { datetime: at, title: `${localTime(at)}, ${relative(at)}` }, text);
}

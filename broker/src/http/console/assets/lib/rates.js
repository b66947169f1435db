// Puts a subscription's rates into words.

import { compact, duration, now } from "./format.js";

/** @import { Row } from "../types.js" */

/** Arrivals that are faster than the consumers by a smaller factor do not count as growth. */
const GROWTH_MIN = 1.02;

/** @param {number | undefined} perSecond */
export function perSecondText(perSecond) {
  if (!perSecond) return perSecond === 0 ? "0" : "–";
  return `${perSecond < 0.1 ? "<0.1" : compact(perSecond)}/s`;
}

/**
 * Says how long the messages that are due will last, or why they do not run out.
 * @param {Row} sub
 */
export function emptyInText({ ready, in_flight: leased, next_due: nextDue, rates }) {
  if (!rates || Number(ready) + Number(leased) === 0) return "–";
  if (rates.empty_in_ms) {
    const ms = Math.ceil(Number(rates.empty_in_ms) / 1_000) * 1_000;
    // The estimate leaves out scheduled messages, so any that come due before its end prolong it.
    return nextDue && Date.parse(nextDue) < now() + ms ? `over ${duration(ms)}` : duration(ms);
  }
  if (rates.dropped_per_s > 0) return "dropping";
  return rates.in_per_s > rates.out_per_s * GROWTH_MIN ? "growing" : "steady";
}

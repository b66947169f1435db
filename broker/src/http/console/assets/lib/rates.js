// Puts a subscription's rates into words.

import { compact, duration } from "./format.js";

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
export function emptyInText({ ready, in_flight: leased, rates }) {
  if (!rates || Number(ready) + Number(leased) === 0) return "–";
  if (rates.empty_in_ms) return duration(Math.ceil(Number(rates.empty_in_ms) / 1_000) * 1_000);
  if (rates.dropped_per_s > 0) return "dropping";
  return rates.in_per_s > rates.out_per_s * GROWTH_MIN ? "growing" : "steady";
}

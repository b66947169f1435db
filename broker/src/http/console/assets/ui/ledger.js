// The ledger of a subscription or a topic.

import { count } from "../lib/format.js";
import { card, facts, time } from "./widgets.js";

/** @import { Activity, Int } from "../types.js" */

/** @param {Pick<Activity, "ledger">} owner */
export function ledgerCard({ ledger }) {
  if (!ledger) return null;
  const unlessZero = (/** @type {Int} */ value) => Number(value) > 0 && count(value);
  const rows = facts([
    ["Entered", count(ledger.entered)],
    ["Unfinished", count(ledger.unfinished)],
    ["Acked", count(ledger.acked)],
    ["Dead-lettered", count(ledger.dead_lettered)],
    ["Cancelled", unlessZero(ledger.cancelled)],
    ["Filtered", unlessZero(ledger.filtered)],
    ["Expired and dropped", unlessZero(ledger.expired)],
    ["Dropped by the limit", unlessZero(ledger.dropped)],
    ["Purged", unlessZero(ledger.purged)],
    ["Skipped", unlessZero(ledger.skipped)],
    ["Replaced", unlessZero(ledger.replaced)],
    ["Counting began", time(ledger.since)],
  ]);
  return card("Ledger", {}, rows);
}

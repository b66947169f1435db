// Counts a subscription's dead letters by the shape of their errors. The broker counts a part with each request, so a
// large count goes on in the background, and the page shows it as it grows.

import { get, subscriptionPath } from "./api.js";

/** @import { Conditions, DeadGroup, Int, Visit } from "../types.js" */
/** @typedef {{groups: Map<string, DeadGroup>, counted: number, isComplete: boolean}} Tally */

/** The maximum number of groups with an error text. Further texts are counted together, as the broker does. */
const GROUPS_MAX = 1_000;

/**
 * Returns the conditions that narrow the groups. The others choose one of the groups.
 * @param {Conditions} conditions
 */
export const scopeOf = ({ filter, search, error_contains, since, until }) => ({
  filter,
  search,
  error_contains,
  since,
  until,
});

/**
 * Returns the groups that are known so far.
 * @type {(visit: Visit, sub: {topic: string, name: string}, conditions: Conditions) => Promise<Tally>}
 */
export function deadGroups({ query, latest }, sub, conditions) {
  /** @type {(signal: AbortSignal, showPart: (tally: Tally) => void) => Promise<Tally>} */
  const countAll = async (signal, showPart) => {
    /** @type {Tally} */
    const tally = { groups: new Map(), counted: 0, isComplete: false };
    for (let from = /** @type {Int | null} */ (0); from !== null;) {
      const part = { ...scopeOf(conditions), from, by: "shape" };
      /** @type {{groups: DeadGroup[], next: Int | null}} */
      const { groups, next } = await get(subscriptionPath(sub, "dead", "groups"), part, signal);
      add(tally, groups);
      showPart(tally);
      from = next;
    }
    tally.isComplete = true;
    return tally;
  };
  // The times are those of the address, because one such as `2h ago` is another at each poll.
  const subject = JSON.stringify({ ...scopeOf(conditions), since: query.since, until: query.until });
  return latest("groups", countAll, subject);
}

/** @type {(tally: Tally, groups: DeadGroup[]) => void} */
function add(tally, groups) {
  for (const group of groups) {
    if (tally.groups.size >= GROUPS_MAX && !tally.groups.has(groupKey(group))) group.error = group.shape = null;
    const known = tally.groups.get(groupKey(group));
    const varies = group.varies || known?.varies || known?.error !== group.error;
    if (known) Object.assign(known, { count: known.count + group.count, last_dead_at: group.last_dead_at, varies });
    else tally.groups.set(groupKey(group), group);
    tally.counted += group.count;
  }
}

/** @param {DeadGroup} group */
export const groupKey = ({ reason, code, shape }) => JSON.stringify([reason, code, shape]);

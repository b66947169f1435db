// Removes the selected finished jobs.

import type { Client } from "./client.js";
import { subscriptionPath } from "./declare.js";
import { erase, eraseDead, OUTCOMES, purge } from "./job-edits.js";
import { checkBrokers, homesOf, isMissingQueue, PAGE_MAX, type Place, rowsOf } from "./job-list.js";
import type { ListedState, Selected } from "./job-selection.js";

export type FinishedState = "succeeded" | "cancelled" | "removed" | "dead";

interface Removal extends Selected {
  before: Date | undefined;
}

/** @internal */
export async function removeJobs(place: Place, selected: Selected, before: Date | undefined): Promise<number> {
  const { states, limit } = selected;
  if (!states?.every((state) => state === "dead" || state in OUTCOMES)) {
    const finished = "succeeded, cancelled, removed, dead";
    throw new RangeError(`state must be one or more of ${finished}; cancel an unfinished job first`);
  }
  if (before !== undefined && Object.prototype.toString.call(before) !== "[object Date]")
    throw new TypeError(`finishedBefore must be a Date, not ${String(before)}`);
  if (place.client.recording) return removeRecorded(place, { ...selected, before });
  const outcomes = states.flatMap((state) => OUTCOMES[state] ?? []);
  const path = subscriptionPath(place.queue, place.subscription);
  const conditions = { tasks: selected.tasks, finished_before: before?.toISOString() };
  let removed = 0;
  if (outcomes.length > 0) {
    await checkBrokers(homesOf(place));
    for (const home of homesOf(place))
      removed += await erase(home, path, { ...conditions, outcomes }, limit - removed).catch(noneIfMissing);
  }
  for (const home of states.includes("dead") ? homesOf(place) : []) {
    // Those that are already without a dead letter go first, so the later erasure finds only the counted ones.
    removed += await eraseDead(home, path, conditions, limit - removed).catch(noneIfMissing);
    if (removed >= limit) break;
    const purged = await purgeDead(place, home, { ...selected, before, limit: limit - removed });
    await eraseDead(home, path, conditions, purged).catch(noneIfMissing);
    removed += purged;
  }
  return removed;
}

function noneIfMissing(error: unknown): number {
  if (isMissingQueue(error)) return 0;
  throw error;
}

/** It names each dead letter by its offset, so no broker can remove one that was not selected. */
async function purgeDead(place: Place, home: Client, removal: Removal) {
  const path = subscriptionPath(place.queue, place.subscription);
  const offsets: number[] = [];
  let removed = 0;
  for await (const { offset } of oldRows(place, home, "dead", removal)) {
    if (offsets.push(offset) === PAGE_MAX) removed += await purge(home, path, { offsets: offsets.splice(0) });
    if (removed + offsets.length >= removal.limit) break;
  }
  return offsets.length > 0 ? removed + (await purge(home, path, { offsets })) : removed;
}

async function removeRecorded(place: Place, removal: Removal) {
  const isDead = new Map<string, boolean>();
  for (const state of removal.states ?? []) {
    for await (const { id } of oldRows(place, place.client, state, removal)) isDead.set(id, state === "dead");
  }
  const ids: string[] = [];
  for await (const { id } of rowsOf(place, place.client, undefined, removal.tasks)) if (isDead.has(id)) ids.push(id);
  ids.reverse().sort((a, b) => Number(isDead.get(a)) - Number(isDead.get(b)));
  let removed = 0;
  for (const id of ids.slice(0, removal.limit))
    removed += Number((await place.client.recording?.edit(id, { action: "purge" })) === "changed");
  return removed;
}

/** Yields the dead jobs that ended before a time. A recorder gives every finished job a `dead_at`. */
async function* oldRows(place: Place, home: Client, state: ListedState, { tasks, before }: Removal) {
  for await (const row of rowsOf(place, home, state, tasks))
    if (!before || Date.parse(row.dead_at ?? "") < before.getTime()) yield row;
}

// Removes the selected finished jobs.

import type { Client } from "./client.js";
import { subscriptionPath } from "./declare.js";
import { purge } from "./job-edits.js";
import { checkListsJobs, homesOf, isMissingQueue, OUTCOMES, PAGE_MAX, type Place, rowsOf } from "./job-list.js";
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
  let removed = 0;
  const rest = () => ({ ...selected, before, limit: limit - removed });
  // The history goes first, because a cluster that is not upgraded yet refuses only that.
  if (outcomes.length > 0) {
    await checkListsJobs(homesOf(place), "remove finished jobs other than dead ones");
    for (const home of homesOf(place)) removed += await purgeHistory(place, home, outcomes, rest());
  }
  for (const home of homesOf(place)) {
    if (states.includes("dead") && removed < limit) removed += await purgeDead(place, home, rest());
  }
  return removed;
}

async function purgeHistory(place: Place, home: Client, outcomes: string[], { tasks, before, limit }: Removal) {
  type Step = { purged: number; next: number | null };
  const path = `${subscriptionPath(place.queue, place.subscription)}/finished/purge`;
  let removed = 0;
  try {
    for (let from: number | null = 0; from !== null && removed < limit;) {
      const left = Math.min(limit - removed, Number.MAX_SAFE_INTEGER);
      const body = { outcomes, tasks, finished_before: before?.toISOString(), limit: left };
      const step: Step = await home.connection.change("POST", path, { ...body, from }, { expects: "purged" });
      [removed, from] = [removed + step.purged, step.next];
    }
  } catch (error) {
    if (!isMissingQueue(error)) throw error;
  }
  return removed;
}

/** It names each dead letter by its offset, so no broker can remove one that was not selected. */
async function purgeDead(place: Place, home: Client, removal: Removal) {
  const [path, offsets] = [subscriptionPath(place.queue, place.subscription), [] as number[]];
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

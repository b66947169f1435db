// Cancels the selected unfinished jobs. It names each by its offset, so it cancels only what the listing shows.

import type { Client } from "./client.js";
import { subscriptionPath } from "./declare.js";
import { ErrorCode, toMillpondError } from "./errors.js";
import { checkBrokers, homesOf, PAGE_MAX, type Place, rowsOf } from "./job-list.js";
import type { ListedState, Selected } from "./job-selection.js";

export type UnfinishedState = "delayed" | "retrying" | "ready" | "running";

/** Jobs pass through the states in this order, so one that moves on meanwhile is still found. */
const WAITING: readonly ListedState[] = ["delayed", "retrying", "ready"];
const UNFINISHED: readonly ListedState[] = [...WAITING, "running"];

/** @internal */
export async function cancelJobs(place: Place, { tasks, states = WAITING, limit }: Selected): Promise<number> {
  if (!states.every((state) => UNFINISHED.includes(state)))
    throw new RangeError(`state must be one or more of ${UNFINISHED.join(", ")}; for finished jobs, use removeJobs`);
  if (limit === 0) return 0;
  await checkBrokers(homesOf(place));
  const edit = { action: "cancel", running: states.includes("running") } as const;
  let cancelled = 0;
  for (const state of UNFINISHED.filter((one) => states.includes(one))) {
    for (const home of homesOf(place)) {
      const offsets: number[] = [];
      for await (const { id, offset } of rowsOf(place, home, state, tasks)) {
        if (home.recording) cancelled += Number((await home.recording.edit(id, edit)) === "changed");
        else if (offsets.push(offset) === Math.min(limit - cancelled, PAGE_MAX))
          cancelled += await send(place, home, { ...edit, offsets: offsets.splice(0) });
        if (cancelled === limit) return cancelled;
      }
      if (offsets.length > 0) cancelled += await send(place, home, { ...edit, offsets });
    }
  }
  return cancelled;
}

async function send(place: Place, home: Client, body: object): Promise<number> {
  const path = `${subscriptionPath(place.queue, place.subscription)}/messages/edit`;
  const edit = () => home.connection.change<{ changed: number }>("POST", path, body, { expects: "changed" });
  const { changed } = await edit().catch((error: unknown) => {
    if (toMillpondError(error).code !== ErrorCode.UnknownSubscription) throw error;
    // No worker has run yet.
    return place.create(home).then(edit);
  });
  return changed;
}

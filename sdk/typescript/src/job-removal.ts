// Removes the selected dead jobs.

import { subscriptionPath } from "./declare.js";
import { purge } from "./job-edits.js";
import { homesOf, PAGE_MAX, type Place, rowsOf } from "./job-list.js";
import type { Selected } from "./job-selection.js";

/** @internal It names each dead letter by its offset, so no broker can remove one that was not selected. */
export async function removeDead(place: Place, { tasks, limit }: Selected, beforeMs: number): Promise<number> {
  const path = subscriptionPath(place.queue, place.subscription);
  let removed = 0;
  for (const home of homesOf(place)) {
    if (removed >= limit) break;
    const offsets: number[] = [];
    for await (const { id, offset, dead_at = "" } of rowsOf(place, home, "dead", tasks)) {
      if (Date.parse(dead_at) >= beforeMs) continue;
      if (home.recording) removed += Number((await home.recording.edit(id, { action: "purge" })) === "changed");
      else if (offsets.push(offset) === PAGE_MAX) removed += await purge(home, path, { offsets: offsets.splice(0) });
      if (removed + offsets.length >= limit) break;
    }
    if (offsets.length > 0) removed += await purge(home, path, { offsets });
  }
  return removed;
}

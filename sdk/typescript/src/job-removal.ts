// Removes finished jobs: dead ones by a selection, and the others only all together.

import type { Client } from "./client.js";
import { subscriptionPath, topicPath } from "./declare.js";
import { detailsOf, MillpondError, toMillpondError } from "./errors.js";
import { purge } from "./job-edits.js";
import { homesOf, isMissingQueue, PAGE_MAX, type Place, rowsOf } from "./job-list.js";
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

/** @internal Switches the history off, which deletes it, and on again. A concurrent call finds it off, and leaves it. */
export async function clearHistory({ connection }: Client, queue: string): Promise<void> {
  type TopicJson = { config: { retention_ms: number | null }; rules?: { history_ms?: number | null } };
  const path = topicPath(queue);
  const topic = await connection.json<TopicJson>("GET", path).catch((error: unknown) => {
    if (!isMissingQueue(error)) throw error;
  });
  if (!topic) return;
  if (topic.config.retention_ms !== 0) {
    const problem = `the queue ${queue} has a retention, which keeps its finished jobs; shorten that instead`;
    throw new MillpondError(problem, { class: "request_fatal" });
  }
  if (!topic.rules?.history_ms) return;
  const history = `${topic.rules.history_ms}ms`;
  try {
    const off = connection.json("PATCH", path, { history: "0ms" }, { isIdempotent: false });
    await off.finally(() => connection.json("PATCH", path, { history }));
  } catch (cause) {
    const error = toMillpondError(cause);
    if (!error.isTemporary) throw cause;
    const problem = `the queue ${queue} may now keep no history; run \`millpond topic update ${queue} --history ${history}\``;
    throw new MillpondError(`${problem}: ${error.message}`, { ...detailsOf(error), cause });
  }
}

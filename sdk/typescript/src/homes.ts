// The calls that cover all homes of a topic.

import type { Client } from "./client.js";
import { detailsOf, ErrorCode, MillpondError, toMillpondError } from "./errors.js";

/** @internal Calls each home in turn. One that lacks the topic has none of its jobs, so it is left out unless all do. */
export async function gather<T>(homes: readonly Client[], call: (home: Client) => Promise<T>): Promise<T[]> {
  const results: T[] = [];
  for (const home of homes) {
    try {
      results.push(await call(home));
    } catch (error) {
      const isNowhere = results.length === 0 && home === homes.at(-1);
      if (isNowhere || toMillpondError(error).code !== ErrorCode.UnknownTopic) throw error;
    }
  }
  return results;
}

/** @internal Calls all homes at once, so that one that is down keeps the change from no other. */
export async function change(homes: readonly Client[], call: (home: Client) => Promise<void>): Promise<void> {
  const failures = new Map<string, unknown>();
  await Promise.all(homes.map((home) => call(home).catch((error: unknown) => failures.set(home.cluster, error))));
  if (failures.size === 0) return;
  const [cause] = failures.values();
  if (homes.length === 1) throw cause;
  const error = toMillpondError(cause);
  const problem = `the change is not confirmed on the cluster ${[...failures.keys()].join(", ")}, so repeat it`;
  throw new MillpondError(`${problem}: ${error.message}`, { ...detailsOf(error), cause });
}

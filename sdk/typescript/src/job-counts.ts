// Counts the jobs of a queue by task and state, from the broker's own counts wherever it keeps them.

import type { Client } from "./client.js";
import { taskOf } from "./content.js";
import { subscriptionPath } from "./declare.js";
import { type Counts, queryOf } from "./handle.js";
import { OUTCOMES } from "./job-edits.js";
import { checkBrokers, homesOf, isMissingQueue, paged, type Place, rowsOf } from "./job-list.js";
import { filterGroups, type ListedState, LIVE_STATES, type Selected, STATES, taskFilter } from "./job-selection.js";

/** The unfinished and the dead jobs of one task. */
export type TaskCounts = Omit<Counts, "succeeded" | "cancelled">;

/** A part of the counts of a task. */
type Tally = { task?: string | null | undefined } & Partial<Record<ListedState, number>>;

/** The broker's limit for one count of the history. */
const COUNTED_TASKS_MAX = 1000;

/** @internal */
export async function countJobs(place: Place, { tasks, states = STATES, limit }: Selected): Promise<number> {
  if (limit === 0) return 0;
  await checkBrokers(homesOf(place));
  const live: ListedState[] = LIVE_STATES.filter((state) => states.includes(state));
  let total = 0;
  for (const home of homesOf(place)) {
    for await (const tally of tallies(place, home, live, tasks)) {
      for (const state of live) total += tally[state] ?? 0;
      if (total >= limit) return limit;
    }
    const finished = states.filter((state) => !live.includes(state));
    total += await countHistory(place, home, finished, tasks, limit - total);
    if (total >= limit) return limit;
  }
  return total;
}

/** @internal */
export async function countByTask(place: Place): Promise<Map<string, TaskCounts>> {
  await checkBrokers(homesOf(place));
  const all = new Map<string, TaskCounts>();
  for (const home of homesOf(place)) {
    for await (const tally of tallies(place, home, LIVE_STATES, undefined)) {
      const name = tally.task ?? "";
      const counts = all.get(name) ?? { ready: 0, running: 0, delayed: 0, retrying: 0, unfinished: 0, dead: 0 };
      for (const state of LIVE_STATES) counts[state] += tally[state] ?? 0;
      counts.unfinished = counts.ready + counts.running + counts.delayed + counts.retrying;
      if (counts.unfinished + counts.dead > 0) all.set(name, counts);
    }
  }
  return all;
}

async function countHistory(
  place: Place,
  home: Client,
  states: readonly ListedState[],
  tasks: Selected["tasks"],
  limit: number,
): Promise<number> {
  let count = 0;
  if (states.length === 0 || home.recording) {
    for (const state of states) {
      const rows = rowsOf(place, home, state, tasks);
      while (count < limit && !(await rows.next()).done) count++;
    }
    return count;
  }
  type Part = { count: number; next: number | null };
  const path = `${subscriptionPath(place.queue, place.subscription)}/finished/count`;
  const outcomes = states.flatMap((state) => OUTCOMES[state] ?? []);
  try {
    for (let first = 0; first < (tasks?.length ?? 1); first += COUNTED_TASKS_MAX) {
      const group = tasks?.slice(first, first + COUNTED_TASKS_MAX);
      for (let from: number | null = 0; from !== null && count < limit;) {
        const body = { outcomes, tasks: group, limit: Math.min(limit - count, Number.MAX_SAFE_INTEGER) };
        const part: Part = await home.connection.json("POST", path, { ...body, from }, { expects: "count" });
        count += part.count;
        from = part.next;
      }
    }
  } catch (error) {
    if (!isMissingQueue(error)) throw error;
  }
  return count;
}

async function* tallies(place: Place, home: Client, states: readonly ListedState[], tasks: Selected["tasks"]) {
  if (states.length === 0) return;
  const isSelected = ({ task }: Tally) => tasks?.includes(task ?? "") ?? true;
  const kept = home.recording ? undefined : await keptCounts(place, home);
  if (!kept) {
    for (const state of states) {
      for await (const row of rowsOf(place, home, state, tasks)) yield { task: taskOf(row), [state]: 1 } as Tally;
    }
    return;
  }
  if (kept.length > 0) {
    yield* kept.filter(isSelected);
    return;
  }
  // The broker keeps no counts before a worker has registered. The other route scans if it must.
  const path = `${subscriptionPath(place.queue, place.subscription)}/tasks`;
  const filters = tasks ? filterGroups(tasks).map(taskFilter) : [undefined];
  for (const filter of filters) {
    for (const dead of new Set(states.map((state) => String(state === "dead")))) {
      for await (const part of paged<Tally & { leased: number }>(home, path, { dead, filter }, { field: "tasks" })) {
        if (isSelected(part)) yield { ...part, running: part.leased };
      }
    }
  }
}

/** Resolves with undefined if the subscription does not exist. */
async function keptCounts({ queue, subscription }: Place, { connection }: Client): Promise<Tally[] | undefined> {
  type Page = { tasks: Tally[]; total: number };
  try {
    for (const all: Tally[] = []; ;) {
      const path = `/v1/tasks?${queryOf({ topic: queue, subscription, skip: String(all.length), limit: "200" })}`;
      const { tasks, total } = await connection.json<Page>("GET", path, undefined, { expects: "tasks" });
      if (all.push(...tasks) >= total || tasks.length === 0) return all;
    }
  } catch (error) {
    if (isMissingQueue(error)) return undefined;
    throw error;
  }
}

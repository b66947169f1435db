// Lists the jobs of a queue over all its homes, a page at a time.
//
// The broker has a listing for each kind of state, and a search over all. Those supply what was sent. The status comes
// from the lookup that handles use, so a listed job and its handle agree.

import type { Client } from "./client.js";
import type { DataCodec } from "./codec.js";
import { type ErrorJson, errorOf } from "./connection.js";
import { taskOf } from "./content.js";
import { checkVersion, subscriptionPath } from "./declare.js";
import { ErrorCode, toMillpondError } from "./errors.js";
import { type JobState, queryOf, statusOf, type SummaryJson } from "./handle.js";
import { OUTCOMES } from "./job-edits.js";
import { type JobRecord, recordOf, type RowJson } from "./job-record.js";
import { filterGroups, type ListedState, type Selected, taskFilter } from "./job-selection.js";
import { presentDeadLetters, presentMessages } from "./listing-ends.js";

/** @internal A queue, or one task of it. */
export interface Place<T = unknown> {
  client: Client;
  queue: string;
  subscription: string;
  task?: string;
  codec?: DataCodec<T>;
  /** Creates the queue as its first worker would. */
  create: (home: Client) => Promise<void>;
}

/** @internal */
export interface Row extends RowJson {
  home: Client;
  dead_at?: string;
  subscriptions?: { subscription: string; state: string; outcome: string | null }[];
}

export const PAGE_MAX = 1000;
const PAGE_MIN = 20;
const PAGE_DEFAULT = 200;
const BATCH_CHARACTERS_MAX = 4 << 20;
const SEPARATE_HISTORIES_MAX = 3;

/** @internal */
export async function* listJobs<T>(place: Place<T>, selected: Selected): AsyncGenerator<JobRecord<T>, void> {
  let { skip, limit } = selected;
  if (limit === 0) return;
  const homes = homesOf(place);
  await checkBrokers(homes);
  const size = Math.max(PAGE_MIN, Math.min(skip + Math.min(limit, PAGE_DEFAULT), PAGE_MAX));
  for (const state of selected.states ?? [undefined]) {
    const sign = state && !OUTCOMES[state] ? 1 : -1;
    const lists = homes.map((home) => rowsOf(place, home, state, selected.tasks, size));
    const rows = merged(lists, (row) => sign * Date.parse(row.dead_at ?? row.published_at ?? ""));
    while (skip > 0 && !(await rows.next()).done) skip--;
    for await (const [row, summary] of withSummaries(place, rows, Math.min(limit, PAGE_DEFAULT))) {
      if (!isStill(summary.state, state)) continue;
      yield await recordOf(row, summary, statusOf(summary), { ...place, cluster: row.home.cluster });
      if (--limit === 0) return;
    }
  }
}

/** @internal One recorder stands in for all homes. */
export function homesOf({ client, queue }: Place): Client[] {
  return client.recording ? [client] : client.clusters.homes(queue);
}

/** @internal Throws if a broker is too old. Its listings could lack fields, with no error. */
export async function checkBrokers(homes: Client[]): Promise<void> {
  for (const home of homes) if (!home.recording) await checkVersion(home.connection);
}

/** @internal Yields the jobs of one home that have a state, or all of them. */
export async function* rowsOf(
  place: Place,
  home: Client,
  state: ListedState | undefined,
  tasks: Selected["tasks"],
  size = PAGE_MAX,
): AsyncGenerator<Row, void> {
  const stored = () =>
    withHome(home, ofTasks(tasks, home.recording?.rows(place.queue) ?? search(place, home, tasks, size)));
  try {
    if (!state) yield* stored();
    else if (!home.recording) yield* withHome(home, inState(place, home, state, tasks, size));
    if (!state || !home.recording) return;
  } catch (error) {
    if (!isMissingQueue(error)) throw error;
    // Until the first worker has run, there is no subscription, and every job waits.
    if (toMillpondError(error).code === ErrorCode.UnknownTopic || (state !== "ready" && state !== "delayed")) return;
  }
  for await (const [row, summary] of withSummaries(place, stored(), size)) if (summary.state === state) yield row;
}

/** @internal */
export function isMissingQueue(error: unknown): boolean {
  const { code } = toMillpondError(error);
  return code === ErrorCode.UnknownTopic || code === ErrorCode.UnknownSubscription;
}

/** @internal Yields the items in `field` of each page. The parameter `cursor` takes a page's `next`. */
export async function* paged<T>(
  home: Client,
  path: string,
  query: Record<string, string | undefined>,
  { field = "messages", cursor = "from" } = {},
): AsyncGenerator<T, void> {
  type Page = Record<string, T[]> & { next: string | number | null };
  let next: string | undefined;
  do {
    const url = `${path}?${queryOf({ ...query, [cursor]: next })}`;
    const page = await home.connection.json<Page>("GET", url, undefined, { expects: field });
    yield* page[field] ?? [];
    next = page.next?.toString();
  } while (next !== undefined);
}

async function* ofTasks(tasks: Selected["tasks"], rows: AsyncIterable<RowJson> | RowJson[]) {
  for await (const row of rows) if (tasks?.includes(taskOf(row) ?? "") ?? true) yield row;
}

async function* withHome(home: Client, rows: AsyncIterable<RowJson>) {
  for await (const row of rows) yield { ...row, home };
}

/** Returns no filter if the names do not fit into one. */
function filterOf(tasks: Selected["tasks"]): string | undefined {
  return tasks && filterGroups(tasks).length === 1 ? taskFilter(tasks) : undefined;
}

async function* search(place: Place, home: Client, tasks: Selected["tasks"], size: number) {
  const query = { topic: place.queue, filter: filterOf(tasks), limit: String(size) };
  for await (const row of paged<Row>(home, "/v1/messages", query)) {
    const fate = row.subscriptions?.find(({ subscription }) => subscription === place.subscription);
    // The topic may still store a job whose history has ended, or whose dead letter was removed.
    if (fate?.state !== "acked" || (fate.outcome !== null && fate.outcome !== "dead")) yield row;
  }
}

function inState(place: Place, home: Client, state: ListedState, tasks: Selected["tasks"], size: number) {
  const path = subscriptionPath(place.queue, place.subscription);
  const filter = filterOf(tasks);
  const limit = String(size);
  const outcomes = OUTCOMES[state];
  if (state === "dead") {
    const query = new URLSearchParams(queryOf({ filter, limit }));
    return ofTasks(tasks, presentDeadLetters<RowJson & { dead_at: string }>(home.connection, path, query));
  }
  if (!outcomes) {
    const rows = paged<RowJson>(home, `${path}/messages`, {
      filter,
      limit,
      state: state === "running" ? "leased" : state,
    });
    return ofTasks(tasks, presentMessages(home.connection, place.queue, rows));
  }
  return finished(home, `${path}/finished`, outcomes, tasks, limit);
}

/** The route selects only one task. */
async function* finished(home: Client, path: string, outcomes: string[], tasks: Selected["tasks"], limit: string) {
  let queries: Record<string, string>[] = tasks?.map((task) => ({ limit, task })) ?? [{ limit }];
  const readsAll = queries.length > SEPARATE_HISTORIES_MAX;
  if (readsAll) queries = [{ limit: String(PAGE_MAX) }];
  const lists = queries.flatMap((query) =>
    outcomes.map((outcome) => paged<RowJson>(home, path, { ...query, outcome }, { cursor: "before" })),
  );
  const rows = merged(lists, ({ offset }) => -offset);
  // Only the broker knows the task of a corrupt job, so its selection is not checked.
  yield* readsAll ? ofTasks(tasks, rows) : rows;
}

/** Merges lists by rising rank. It yields nothing until each has responded. */
async function* merged<T>(lists: AsyncGenerator<T, void>[], rank: (item: T) => number): AsyncGenerator<T, void> {
  const heads = new Map<AsyncGenerator<T, void>, T>();
  const advance = async (list: AsyncGenerator<T, void>) => {
    const next = await list.next();
    if (next.done) heads.delete(list);
    else heads.set(list, next.value);
  };
  for (const list of lists) await advance(list);
  while (heads.size > 0) {
    const [list, head] = [...heads].reduce((a, b) => (rank(b[1]) < rank(a[1]) ? b : a));
    yield head;
    await advance(list);
  }
}

async function* withSummaries(place: Place, rows: AsyncIterable<Row>, size: number) {
  let batch: Row[] = [];
  let characters = 0;
  for await (const row of rows) {
    characters += (row.payload ?? row.payload_base64 ?? "").length;
    if (batch.push(row) < size && characters < BATCH_CHARACTERS_MAX) continue;
    yield* await lookUp(place, batch);
    batch = [];
    characters = 0;
  }
  yield* await lookUp(place, batch);
}

async function lookUp({ subscription }: Place, rows: Row[]): Promise<[Row, SummaryJson][]> {
  type Results = { results: { index: number; message: SummaryJson; error?: ErrorJson; status?: number }[] };
  const found = new Map<Row | undefined, SummaryJson>();
  const pairs: [Row, SummaryJson][] = [];
  for (const row of rows) {
    const { home, id } = row;
    let summary = await home.recording?.summary({ id, subscription });
    // A response with large results leaves some jobs out.
    while (!(summary ??= found.get(row))) {
      const asked = rows.filter((one) => one.home === home && !found.has(one));
      const body = { messages: asked.map((one) => ({ id: one.id, subscription })) };
      const page = await home.connection.json<Results>("POST", "/v1/messages/state", body, { expects: "results" });
      for (const { index, message, error, status } of page.results) {
        if (error) throw errorOf(error, status);
        found.set(asked[index], message);
      }
    }
    // A lookup follows a replaced job to its replacement, which has a row of its own.
    const replaced = { id, state: "removed", finished: true, reason: `the job ${summary.id} has replaced it` } as const;
    pairs.push([row, (summary.id ?? id) === id ? summary : replaced]);
  }
  return pairs;
}

/** A job may change between its listing and its lookup. One released below level 6 reads as retrying. */
function isStill(state: JobState, listed: ListedState | undefined): boolean {
  if (!listed) return state !== "unknown" && state !== "forgotten";
  return state === listed || (state === "retrying" && listed === "delayed");
}

// The requests that change one job, and those that return or remove dead letters.
//
// Only a cancellation is repeated after a lost response. The late copy of any other request could undo a later call.

import type { Client } from "./client.js";
import { sleep } from "./clock.js";
import type { Redrive } from "./dead-letters.js";
import type { Warn } from "./declare.js";
import type { ListedState } from "./job-selection.js";

/** @internal The broker's edits, and the two actions on a job's dead letter. */
export interface JobEdit {
  action: "cancel" | "reschedule" | "run_now" | "run_again" | "redrive" | "purge";
  running?: boolean;
  delay_ms?: number;
  /** For a purge: the job has finished in another way than as a dead letter. */
  isNotDead?: boolean;
}

/** @internal */
export interface RedriveJson extends Redrive {
  skipped?: number;
}

/** @internal The subscription of a queue's `onDead` hook. */
export const DEAD_SUBSCRIPTION = "on_dead";

export const OUTCOMES: Partial<Record<ListedState, string[]>> = {
  succeeded: ["acked"],
  cancelled: ["cancelled"],
  removed: ["replaced", "expired", "skipped", "filtered"],
};

const POLL_MS = 100;

/** @internal Edits a job of the subscription at `path`, and returns a result in the words of the broker's edits. */
export async function editJob(home: Client, path: string, offset: number, edit: JobEdit): Promise<string | undefined> {
  if (edit.action !== "redrive" && edit.action !== "purge") {
    type Edited = { results: { result: string }[] };
    const body = { ...edit, offsets: [offset] };
    const options = { expects: "results", isIdempotent: edit.action === "cancel" };
    return (await home.connection.json<Edited>("POST", `${path}/messages/edit`, body, options)).results[0]?.result;
  }
  if (edit.isNotDead) {
    const outcomes = Object.values(OUTCOMES).flat();
    return (await erase(home, path, { offset, outcomes }, 1)) > 0 ? "changed" : "not_found";
  }
  const findLetter = async () =>
    (await home.request<{ dead_letter: number | null }>("GET", `${path}/messages/${offset}/explain`)).dead_letter;
  const letter = await findLetter();
  if (edit.action === "purge") {
    const purged = letter === null ? 0 : await purge(home, path, { offsets: [letter] });
    return purged + (await eraseDead(home, path, { offset }, 1)) > 0 ? "changed" : "not_found";
  }
  if (letter === null) return "not_found";
  if ((await redrive(home, path, { offsets: [letter] })).done > 0) return "changed";
  return (await findLetter()) === letter ? "no_room" : "not_found";
}

/** @internal Resolves once it has finished, because only then does the broker know the number of dead letters. */
export async function redrive(home: Client, path: string, selection: object): Promise<RedriveJson> {
  let progress = await home.request<RedriveJson>("POST", `${path}/dead/redrive`, selection);
  while (!progress.finished) {
    await sleep(POLL_MS);
    progress = await home.request<RedriveJson>("GET", `/v1/redrives/${progress.job}`);
  }
  return progress;
}

/** @internal */
export function warnOfSkipped(warn: Warn, owner: string, { skipped }: RedriveJson): void {
  if (!skipped) return;
  const remedy = "if the queue is at its limit, redrive them once its workers have caught up, or raise the limit";
  warn(`the redrive has left ${skipped} of the dead letters of ${owner} dead; ${remedy}`);
}

/** @internal Warns if it removes dead letters for which the queue's `onDead` hook has yet to run. */
export async function purge(home: Client, path: string, selection: { offsets: number[] }): Promise<number> {
  const before = await hookBacklog(home, path);
  const { purged } = await home.request<{ purged: number }>("POST", `${path}/dead/purge`, selection);
  // A running hook also shortens its backlog, so this is an upper bound.
  const unseen = before ? Math.min(purged, before - ((await hookBacklog(home, path)) ?? 0)) : 0;
  if (unseen > 0) {
    const problem = `the onDead hook had not run for up to ${unseen} of the removed dead jobs, and now never will`;
    home.warn(`${problem}; let a worker run the hook first, or remove only older jobs with finishedBefore`);
  }
  return purged;
}

/** Resolves with undefined if the subscription at `path` has no hook, or the token may not read it. */
async function hookBacklog(home: Client, path: string): Promise<number | undefined> {
  const hook = `${path.replace(/\/subscriptions\/([^/]+)$/, ".$1.dead")}/subscriptions/${DEAD_SUBSCRIPTION}`;
  const found = home.connection.json<{ backlog: number }>("GET", hook, undefined, { retryMs: 0, expects: "backlog" });
  return (await found.catch(() => undefined))?.backlog;
}

/** @internal Removes finished jobs from the history, and resolves with their number. */
export async function erase(home: Client, path: string, conditions: object, limit: number): Promise<number> {
  type Step = { purged: number; next: number | null };
  let removed = 0;
  for (let from: number | null = 0; from !== null && removed < limit;) {
    const body: object = { ...conditions, limit: Math.min(limit - removed, Number.MAX_SAFE_INTEGER), from };
    const step: Step = await home.connection.change("POST", `${path}/finished/purge`, body, { expects: "purged" });
    removed += step.purged;
    from = step.next;
  }
  return removed;
}

/** @internal Is `erase` for the dead jobs that have no dead letter any more. */
export function eraseDead(home: Client, path: string, conditions: object, limit: number): Promise<number> {
  return erase(home, path, { ...conditions, outcomes: ["dead"] }, limit);
}

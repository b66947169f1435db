// Reads the parts of a follow-up: their counts, and each with its outcome.

import type { Client } from "./client.js";
import { type DataCodec, decodeNullable } from "./codec.js";
import { messageOf } from "./errors.js";
import type { JobStatus } from "./handle.js";
import { JobError } from "./job-error.js";
import { checkSelection } from "./job-selection.js";
import type { SendingTask } from "./task.js";

/** The parts of a follow-up by state. */
export interface PartCounts {
  total: number;
  succeeded: number;
  /** The sum of `dead` and `removed`. */
  failed: number;
  dead: number;
  /** Those that have ended in any other way, as by a cancellation or a purge. */
  removed: number;
  unfinished: number;
  /** When the follow-up stops waiting. */
  deadline: Date;
  /** The follow-up runs even if parts have failed or are unfinished. */
  partial: boolean;
  /** Returns text such as `197 of 200, 1 dead`. */
  toString(): string;
}

/** The follow-up that waits for a part. */
export interface PartOf {
  id: string;
  topic: string;
  subscription: string;
}

export type PartState = "unfinished" | "succeeded" | "dead" | "removed";

export interface PartSelection {
  /** `failed` selects the dead and the removed. Default: all. */
  state?: PartState | "failed" | undefined;
}

/** One part of a group, as it stood when its page was read. */
export interface Part {
  /** Its place in the order of adding, from 0. */
  readonly index: number;
  readonly id: string;
  readonly topic: string;
  readonly subscription: string;
  readonly task: string | undefined;
  readonly state: PartState;
  /** The start of its last failure's text. */
  readonly error: string | undefined;
  /** Resolves with what its handler returned, without I/O. Throws a `JobError` if there is no result. */
  result(): Promise<unknown>;
  /** The same with the type and the schema of its task. Throws if the part is another task's. */
  result<T, R, Short>(task: SendingTask<T, R, Short>): Promise<R>;
}

/** @internal */
export type PartCountsJson = Omit<PartCounts, "deadline" | "toString"> & { deadline: string };

/** @internal */
export interface PartJson extends Pick<Part, "index" | "id" | "topic" | "subscription" | "state"> {
  task?: string | null | undefined;
  error?: string | null | undefined;
  result?: unknown;
  result_error?: string | null | undefined;
}

const STATES: readonly unknown[] = ["unfinished", "succeeded", "dead", "removed", "failed"];
const PAGE_MAX = 1000;

/** @internal */
export function countsOf(json: PartCountsJson): PartCounts {
  const { total, succeeded, failed, dead, removed, unfinished, partial } = json;
  const counts = { total, succeeded, failed, dead, removed, unfinished, deadline: new Date(json.deadline), partial };
  const text = `${succeeded} of ${total}${dead ? `, ${dead} dead` : ""}${removed ? `, ${removed} removed` : ""}`;
  // It is not enumerable, so that the counts can be copied and compared as plain data.
  return Object.defineProperty({ ...counts, toString: () => text }, "toString", { enumerable: false });
}

/** @internal Lists a follow-up's parts in the order of adding. It reads each page when the one before has been used. */
export async function* listParts(home: Client, id: string, selection: PartSelection): AsyncGenerator<Part, void> {
  checkPartSelection(selection);
  if (home.recording) {
    yield* selectParts(home.recording.parts(id), selection);
    return;
  }
  const query = new URLSearchParams({ id, limit: String(PAGE_MAX), results: "true" });
  if (selection.state !== undefined) query.set("state", selection.state);
  for (let from: number | null = 0; from !== null;) {
    const path: string = `/v1/messages/parts?${query.toString()}&from=${from}`;
    const page = await home.connection.json<{ parts: PartJson[]; next: number | null }>("GET", path, undefined, {
      expects: "parts",
    });
    yield* page.parts.map((json) => new ListedPart(json));
    from = page.next;
  }
}

/** @internal Applies a selection in place of a broker. */
export function selectParts(parts: readonly PartJson[], selection: PartSelection): Part[] {
  checkPartSelection(selection);
  const states = selection.state === "failed" ? ["dead", "removed"] : [selection.state];
  return parts.filter(({ state }) => !selection.state || states.includes(state)).map((json) => new ListedPart(json));
}

/** @internal */
export function notAFollowUp(id: string): TypeError {
  return new TypeError(`the job ${id} has no parts, because it was not sent with after`);
}

function checkPartSelection(selection: PartSelection): void {
  checkSelection("a listing of parts", selection, ["state"]);
  if (selection.state === undefined || STATES.includes(selection.state)) return;
  throw new RangeError(`state is "${selection.state}", but must be one of ${STATES.join(", ")}`);
}

class ListedPart implements Part {
  readonly index: number;
  readonly id: string;
  readonly topic: string;
  readonly subscription: string;
  readonly task: string | undefined;
  readonly state: PartState;
  readonly error: string | undefined;
  readonly #result: unknown;
  readonly #resultError: string | undefined;

  constructor(json: PartJson) {
    this.index = json.index;
    this.id = json.id;
    this.topic = json.topic;
    this.subscription = json.subscription;
    this.task = json.task ?? undefined;
    this.state = json.state;
    this.error = json.error ?? undefined;
    this.#result = json.result ?? null;
    this.#resultError = json.result_error ?? undefined;
  }

  async result<R>(task?: { name: string; resultCodec: DataCodec<R> | undefined }): Promise<R> {
    if (task && task.name !== (this.task ?? task.name))
      throw new TypeError(`the part ${this.id} is a job of the task ${this.task}, not of ${task.name}`);
    if (this.state === "dead") throw this.#errorOf("failed", `is dead: ${this.error ?? "it has no error"}`);
    if (this.state === "removed") throw this.#errorOf("cancelled", "was cancelled or removed");
    if (this.state === "unfinished") throw this.#errorOf("timeout", "is unfinished");
    if (this.#resultError) throw this.#errorOf("result_lost", `succeeded, but has no result: ${this.#resultError}`);
    if (!task) return this.#result as R;
    if (!task.resultCodec) throw this.#errorOf("result_lost", "succeeded, but its task has keepResult: false");
    try {
      return await decodeNullable(task.resultCodec, JSON.stringify(this.#result));
    } catch (cause) {
      const problem = `succeeded, but its result does not fit the task's schema: ${messageOf(cause)}`;
      throw this.#errorOf("result_lost", problem, { cause });
    }
  }

  #errorOf(kind: JobError["kind"], problem: string, options?: ErrorOptions): JobError {
    const { id, state, error } = this;
    const finished = state !== "unfinished";
    const unlisted = { failures: 0, due: undefined, finishedAt: undefined, progress: undefined, reason: undefined };
    const status: JobStatus = { ...unlisted, id, state: finished ? state : "unknown", finished, error };
    return new JobError(`the part ${id} ${problem}`, kind, status, options);
  }
}

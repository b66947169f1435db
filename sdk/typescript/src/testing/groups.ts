// A recorder's groups: which parts a follow-up has, and how they have ended. No deadline passes.

import type { SummaryJson } from "../handle.js";
import type { PartCountsJson, PartJson, PartState } from "../parts.js";

export type Ending = Pick<SummaryJson, "error" | "result" | "result_error">;

/** The field `after` of a message, without its parts. */
export interface AfterJson {
  timeout_ms?: number;
  partial?: boolean;
}

const TIMEOUT_MS_DEFAULT = 7 * 86_400_000;

export class RecordedGroup<Job> {
  readonly followUp: Job;
  /** In the order of adding. */
  readonly parts = new Map<Job, PartJson>();
  /** The follow-up has been neither judged nor cancelled. */
  isWaiting = true;
  readonly #after: AfterJson;
  readonly #keys = new Set<string>();
  readonly #counts: Record<PartState, number> = { unfinished: 0, succeeded: 0, dead: 0, removed: 0 };
  #deadline = "";

  constructor(followUp: Job, after: AfterJson) {
    this.followUp = followUp;
    this.#after = after;
    this.wait();
  }

  wait(): void {
    this.isWaiting = true;
    this.#deadline = new Date(Date.now() + (this.#after.timeout_ms ?? TIMEOUT_MS_DEFAULT)).toISOString();
  }

  /** Returns false if an earlier part has had the key. */
  claim(key: string | undefined): boolean {
    return key === undefined || this.#keys.size < this.#keys.add(key).size;
  }

  add(job: Job, name: Pick<PartJson, "id" | "topic" | "subscription" | "task">): void {
    this.parts.set(job, { ...name, index: this.parts.size, state: "unfinished" });
    this.#counts.unfinished++;
  }

  /** A part that has succeeded stays a success, with the result of its latest one. */
  setState(job: Job, state: PartState, { error, result, result_error }: Ending = {}): void {
    const part = this.parts.get(job);
    if (!part || (part.state === "succeeded" && state !== "succeeded")) return;
    this.#counts[part.state]--;
    this.#counts[state]++;
    Object.assign(part, { state, error, result, result_error });
  }

  jobsIn(state: PartState): Job[] {
    return [...this.parts].filter(([, part]) => part.state === state).map(([job]) => job);
  }

  get counts(): PartCountsJson {
    const counts = this.#counts;
    const partial = this.#after.partial ?? false;
    return {
      ...counts,
      total: this.parts.size,
      failed: counts.dead + counts.removed,
      deadline: this.#deadline,
      partial,
    };
  }

  get isComplete(): boolean {
    return this.#counts.unfinished === 0;
  }

  /** Why the follow-up may not run, once all parts have ended. */
  get problem(): string | undefined {
    const { total, failed, dead, removed, partial } = this.counts;
    if (failed === 0 || partial) return undefined;
    const ofAll = `of ${total} ${total === 1 ? "part" : "parts"}`;
    const gone = removed === 1 ? "was removed" : "were removed";
    if (dead === 0) return `${removed} ${ofAll} ${gone}`;
    return `${dead} ${ofAll} died${removed > 0 ? `, ${removed} ${gone}` : ""}`;
  }
}

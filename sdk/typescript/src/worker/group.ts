// Presents the workers of one handler, one for each home of its topic or each queue of its task, as a single worker.

import type { Duration } from "../duration.js";
import { SharedState, type WorkerStats } from "./protocol.js";
import type { ManagedWorker } from "./worker.js";

export class WorkerGroup implements ManagedWorker {
  readonly done: Promise<void>;
  readonly ended: Promise<void>;
  readonly #members: readonly ManagedWorker[];
  readonly #awaited: "first" | "all";
  #ready: Promise<void> | undefined;

  constructor(members: readonly ManagedWorker[], awaited: "first" | "all" = "first") {
    this.#awaited = awaited;
    this.#members = members;
    // A worker outlasts its cluster's outage or refusal, so an error that ends one concerns them all.
    for (const { done } of members) done.catch(() => this.stop());
    this.ended = Promise.all(members.map(({ ended }) => ended)).then(() => undefined);
    this.done = this.ended.then(() => Promise.all(members.map(({ done }) => done))).then(() => undefined);
  }

  /** A home that is down must not hold up the start of the application. */
  get ready(): Promise<void> {
    const wait = async () => {
      const members = this.#members.map(({ ready }) => ready);
      await (this.#awaited === "all" ? Promise.all(members) : Promise.race(members));
    };
    return (this.#ready ??= wait().catch((error: unknown) => {
      // The application gets the error here, so `done` must not end the process with it.
      this.done.catch(() => undefined);
      throw error;
    }));
  }

  get isStopping(): boolean {
    return this.#members.some(({ isStopping }) => isStopping);
  }

  get stats(): WorkerStats {
    const total = new SharedState().stats;
    for (const { stats } of this.#members) {
      for (const name of Object.keys(total) as (keyof WorkerStats)[]) total[name] += stats[name];
    }
    return total;
  }

  stop(options?: { drainTimeout?: Duration }): Promise<void> {
    for (const member of this.#members) void member.stop(options);
    return this.ended;
  }
}

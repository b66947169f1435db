// The application's end of the supervisor thread, which starts with the first worker of the process and ends after the
// last. The jobs of all workers arrive and are reported together, so many quiet handlers cost no more than a busy one.

// Fake timers leave both of these alone, even if they are installed first.
import { performance } from "node:perf_hooks";
import { scheduler } from "node:timers/promises";
import { isMainThread, Worker as Thread } from "node:worker_threads";

import { ExitWatch } from "./exit.js";
import type { RunningJob } from "./job.js";
import { LoopWatch } from "./loop.js";
import {
  ACK,
  type Culprit,
  type Dispatch,
  type Report,
  type Settlement,
  type TakenJson,
  type TakenMessageJson,
  type Terms,
  type ToSupervisor,
  type ToWorker,
  type WorkerEvent,
  type Origin,
} from "./protocol.js";
import { SUPERVISOR_SOURCE } from "./supervisor-source.js";

export interface Attached {
  readonly running: Iterable<RunningJob<unknown>>;
  /** Returns false if the job may no longer start. */
  startJob(id: number, message: TakenMessageJson, terms: Terms): boolean;
  receive(event: WorkerEvent): void;
  /** Logs that a job has ended the process, unless it is no longer running. */
  blame(origin: Origin, reason: string): Culprit | undefined;
  /** The thread has failed. */
  onFailure(error: Error): void;
}

/** How long jobs are started before the event loop may run. */
const SLICE_MS = 2;
/** How long an exiting process waits for its last settlements. */
const EXIT_WAIT_MS = 2000;

let current: SupervisorThread | undefined;

export function supervisorThread(): SupervisorThread {
  return (current ??= new SupervisorThread());
}

export class SupervisorThread {
  readonly loop = new LoopWatch({
    running: () => [...this.#workers.values()].flatMap(({ running }) => [...running]),
    origin: () => this.#exitWatch?.origin.getStore(),
    limit: (jobsMax) => this.post({ type: "throttle", jobsMax }),
    announce: (jobs) => {
      this.#flush();
      for (const { origin, remainingMs } of jobs) {
        if (origin && remainingMs > 0)
          this.post({ type: "excused", worker: origin.worker, id: origin.id, remainingMs });
      }
    },
  });
  readonly #thread: Thread;
  readonly #workers = new Map<number, Attached>();
  readonly #waiting: [Dispatch, TakenJson][] = [];
  #nextWorker = 0;
  #report: Report | undefined;
  #isStarting = false;
  #exitWatch: ExitWatch | undefined;

  constructor() {
    // The application's loaders and preloaded modules are not for this thread.
    const env = { ...process.env, NODE_OPTIONS: "" };
    const workerData = { servesMainThread: isMainThread };
    this.#thread = new Thread(SUPERVISOR_SOURCE, { eval: true, execArgv: [], env, workerData, name: "millpond" });
    this.#thread.on("message", (message: ToWorker) => this.#receive(message));
    this.#thread.on("error", (error: Error) => {
      for (const worker of this.#workers.values()) worker.onFailure(error);
    });
  }

  /** Returns the worker's ID. */
  attach(worker: Attached): number {
    this.#workers.set(this.#nextWorker, worker);
    return this.#nextWorker++;
  }

  detach(worker: number): void {
    this.#workers.delete(worker);
    if (this.#workers.size > 0) return;
    if (current === this) current = undefined;
    this.#exitWatch?.close();
    this.loop.close();
    void this.#thread.terminate();
  }

  /** Runs a job so that its time on the event loop, and an exit of the process, can be traced to it. */
  runAs<T>(origin: Origin, run: () => T): T {
    this.#exitWatch ??= new ExitWatch((...cause) => this.#onExit(...cause));
    this.loop.enter(origin);
    const result = this.#exitWatch.origin.run(origin, run);
    this.loop.leave();
    return result;
  }

  post(message: ToSupervisor): void {
    this.#thread.postMessage(message);
  }

  /** Reports the end of a job, with the others of this turn of the event loop. */
  report(worker: number, id: number, settlement: Settlement): void {
    if (!this.#report) {
      this.#report = { type: "report", acked: [], settled: [] };
      void scheduler.yield().then(() => this.#flush());
    }
    if (settlement === ACK) this.#report.acked.push(worker, id);
    else this.#report.settled.push([worker, id, settlement]);
  }

  #receive(message: ToWorker): void {
    if (message.type === "jobs") {
      const { subscriptions } = JSON.parse(message.response) as { subscriptions: TakenJson[] };
      const dispatches = JSON.parse(message.dispatches) as Dispatch[];
      subscriptions.forEach((taken, index) => this.#waiting.push([dispatches[index] as Dispatch, taken]));
      if (!this.#isStarting) void this.#startWaiting();
    } else {
      this.#workers.get(message.worker)?.receive(message);
    }
  }

  async #startWaiting(): Promise<void> {
    this.#isStarting = true;
    let sliceEnd = performance.now() + SLICE_MS;
    for (let entry; (entry = this.#waiting.shift());) {
      const [next, taken] = entry;
      for (const [index, position] of next.messages.entries()) {
        const id = next.firstId + index;
        const message = taken.messages[position] as TakenMessageJson;
        // The report of a recalled job tells the supervisor that the event loop runs again.
        if (!this.#workers.get(next.worker)?.startJob(id, message, next))
          this.report(next.worker, id, { outcome: "give_back" });
        if (performance.now() < sliceEnd) continue;
        // Handlers that compute are reported one by one. Otherwise a finished job could time out behind the next ones.
        await scheduler.yield();
        this.#flush();
        sliceEnd = performance.now() + SLICE_MS;
      }
    }
    this.#isStarting = false;
  }

  #onExit(origin: Origin | undefined, reason: string): void {
    const done = new Int32Array(new SharedArrayBuffer(Int32Array.BYTES_PER_ELEMENT));
    this.#flush();
    this.post({ type: "exit", culprit: origin && this.#workers.get(origin.worker)?.blame(origin, reason), done });
    Atomics.wait(done, 0, 0, EXIT_WAIT_MS);
  }

  #flush(): void {
    if (this.#report) this.post(this.#report);
    this.#report = undefined;
  }
}

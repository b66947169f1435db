// What a worker and the supervisor thread tell each other.
//
// The supervisor takes, renews and settles; the worker runs handlers. The worker decides whether a handler ended in
// time, so that the broker gets the outcome that the hook has seen.

import type { ContentJson } from "../content.js";
import type { LimitsJson } from "../controls.js";
import type { DeclarationJson } from "../declaration.js";
import type { Declaration } from "../declare.js";
import type { ErrorDetails } from "../errors.js";
import type { ConnectionConfig } from "../node-transport.js";
import { OUTAGE_CODE } from "../outage.js";
import type { PartCountsJson, PartOf } from "../parts.js";
import type { ResultFields } from "../reports.js";
import type { Output } from "../topic.js";
import type { AfterFailure } from "../unregistered.js";

/** A settlement as the HTTP API spells it, apart from `outputs`. */
export type Settlement =
  | ({ outcome: "ack"; outputs?: Output[] } & ResultFields)
  | { outcome: "nack"; reason: string; stack?: string; code?: number | undefined; delay_ms?: number | undefined }
  | { outcome: "reject"; reason: string; stack?: string; code?: number | undefined; kind?: "undecodable" }
  | { outcome: "release"; delay_ms?: number | undefined; task?: string | undefined; reason?: string | undefined }
  | { outcome: "give_back" };

/**
 * What the broker has recorded for an attempt. With `lost`, the lease ended without the worker's settlement. A task's last
 * attempt is a `reject` if its job has died, and a `nack` if an outage has excused it.
 */
export type Outcome = "ack" | "nack" | "reject" | "release" | "lost";

export const ACK: Settlement = { outcome: "ack" };

/** A job's processing timeout. */
export interface Timeout {
  timeoutMs: number;
  isTimeoutAnOutage?: boolean | undefined;
}

/** How far a job with steps has got. */
export interface Stage {
  /** The oldest step that is running, or that was when the job was aborted. */
  runningStep?: string | undefined;
}

export function stepSuffix(step: string | undefined): string {
  return step === undefined ? "" : ` (in step ${JSON.stringify(step)})`;
}

export function settlementOfAbort(reason: AbortReason, job: Timeout & Stage): Settlement {
  const { timeoutMs, isTimeoutAnOutage, runningStep } = job;
  if (reason !== "timeout") return { outcome: "release" };
  const text = `the handler exceeded the processing timeout of ${timeoutMs} ms${stepSuffix(runningStep)}`;
  return { outcome: "nack", reason: text, ...(isTimeoutAnOutage && { code: OUTAGE_CODE }) };
}

export type AbortReason = "timeout" | "lease_lost" | "shutdown";

export interface TakenJson {
  lease_ms: number;
  processing_timeout_ms: number;
  messages: TakenMessageJson[];
}

export interface TakenMessageJson extends ContentJson {
  id: string;
  offset: number;
  attempt: number;
  deliveries: number;
  last_attempt: boolean;
  /** @internal */
  misfit_wait_ms?: number | undefined;
  /** @internal */
  strict_fields?: boolean;
  suspect: boolean;
  damaged?: boolean;
  published_at: string;
  receipt: string;
  /** @internal */
  parts?: PartCountsJson | undefined;
  part_of?: PartOf | undefined;
  saved?: SavedJson[] | undefined;
}

export interface SavedJson {
  name: string;
  value: unknown;
  step: boolean;
}

/** A `MillpondError` on its way to another thread. */
export interface ErrorCopy {
  message: string;
  details: ErrorDetails;
}

/** A task as its worker registers it. */
export interface PolicyJson extends LimitsJson {
  task: string;
  max_attempts?: number | undefined;
  backoff_initial_ms?: number | undefined;
  backoff_max_ms?: number | undefined;
  breaker_codes?: number[] | undefined;
  outage_max_ms?: number | undefined;
}

/** The tasks that a worker has in one queue, and their default attempts. */
export interface Roster {
  max_attempts: number;
  tasks: PolicyJson[];
}

/** How the broker shows a client's workers. */
export interface Identity {
  consumer: string;
  version: string | undefined;
}

/** What the workers of one client share on one cluster. */
export interface PoolConfig extends Identity {
  /** The same for all clusters of the client. */
  id: number;
  cluster: string;
  connection: ConnectionConfig;
  concurrency: number | undefined;
}

export interface WorkerLimits {
  /** The same for the workers of one handler on several homes, which share its `concurrency`. */
  group?: number;
  concurrency: number | undefined;
  drainTimeoutMs: number;
  abortTimeoutMs: number | undefined;
}

export interface ConsumerConfig extends WorkerLimits {
  topic: Declaration;
  subscription: Declaration;
  reportsOutcomes: boolean;
  /** The memory of a `SharedState`. */
  shared: SharedArrayBuffer;
}

/** What holds for all jobs of one take from a subscription. */
export interface Terms {
  timeoutMs: number;
  /** The broker applies the policies of the queue's tasks. Otherwise the worker follows `unregistered.ts`. */
  isRegistered: boolean;
}

/** Jobs for one worker, with consecutive IDs. */
export interface Dispatch extends Terms {
  worker: number;
  firstId: number;
  /** The positions of their messages among those that the take has from the subscription. */
  messages: number[];
}

export interface Report {
  type: "report";
  /** The worker and the ID of each job with a plain ack, in one list, because numbers are cheap to copy. */
  acked: number[];
  settled: [worker: number, id: number, settlement: Settlement][];
}

export type LogLevel = "warn" | "error";

export type WorkerCommand =
  | { type: "attach"; pool: PoolConfig; config: ConsumerConfig }
  | { type: "declare"; declaration: DeclarationJson }
  | { type: "tasks"; roster: Roster }
  /** `siblings` are the topic's subscriptions that other processes serve. They are only created. */
  | { type: "start"; siblings: Declaration[] }
  | { type: "extend"; id: number }
  | { type: "progress"; id: number; value: unknown }
  /** It is sent to the broker once, and answered by `saved`. */
  | { type: "save"; id: number; values: SavedJson[] }
  | { type: "stage"; id: number; stage: Stage }
  /** A job's task has its own rules for a timeout, or retries that the broker does not apply. */
  | { type: "limit"; id: number; timeout: Timeout; afterFailure: AfterFailure | undefined }
  /** The response to an `abort`. It shows that the event loop is not blocked. */
  | { type: "aborted"; id: number }
  /** The job has time left, because others have blocked the event loop. It also answers an `abort`. */
  | { type: "excused"; id: number; remainingMs: number }
  | { type: "stop"; drainTimeoutMs: number };

export type WorkerEvent =
  | { type: "ready" }
  | { type: "draining" }
  | { type: "abort"; id: number; reason: AbortReason; cancelled: boolean | undefined }
  /** An aborted job has been settled without waiting any longer for its handler. */
  | { type: "write_off"; id: number; reason: AbortReason }
  /** `death` is the reason of a registered task's last attempt, if its job has died. */
  | { type: "settled"; id: number; outcome: Outcome; death: string | undefined }
  | { type: "saved"; id: number; error: ErrorCopy | undefined }
  | { type: "log"; level: LogLevel; message: string }
  /** A job has become a dead letter in a way that its worker could not foresee. */
  | { type: "death"; offset: number; message: string }
  | { type: "stopped"; error?: ErrorCopy | undefined };

/** The job that has ended the process. */
export interface Culprit {
  worker: number;
  id: number;
  attempt: number;
  reason: string;
}

/** The process is exiting, and waits until the supervisor sets the shared cell `done`. */
export interface Exit {
  type: "exit";
  culprit: Culprit | undefined;
  done: Int32Array;
}

/** Limits the jobs of the whole process while they block each other. */
export interface Throttle {
  type: "throttle";
  jobsMax: number;
}

export type ToSupervisor = Report | Exit | Throttle | (WorkerCommand & { worker: number });

/**
 * `response` is that of a take, as it has arrived. `dispatches` has a `Dispatch` for each of its subscriptions. Both are
 * JSON, which is faster to parse than objects are to copy.
 */
export type ToWorker = { type: "jobs"; response: string; dispatches: string } | (WorkerEvent & { worker: number });

/** The settlements that the broker has made durable. */
export interface WorkerStats {
  acked: number;
  nacked: number;
  rejected: number;
  released: number;
  /** Jobs whose lease ended before they were settled. They may run again. */
  lost: number;
}

const CURSOR = 0;
const COUNTERS = { acked: 1, nacked: 2, rejected: 3, released: 4, lost: 5 } satisfies WorkerStats;
const CELLS = 6;

/**
 * State that each thread can read while the other is blocked.
 *
 * Jobs have consecutive IDs and start in that order. The cursor is the next ID that may start. The worker moves it by
 * one to start a job, and the supervisor moves it past all jobs to recall them, so no job is both started and recalled.
 */
export class SharedState {
  readonly buffer: SharedArrayBuffer;
  readonly #cells: BigInt64Array;

  constructor(buffer = new SharedArrayBuffer(CELLS * BigInt64Array.BYTES_PER_ELEMENT)) {
    this.buffer = buffer;
    this.#cells = new BigInt64Array(buffer);
  }

  /** Marks a job as started. Returns false if it has been recalled. */
  start(id: number): boolean {
    const expected = BigInt(id);
    return Atomics.compareExchange(this.#cells, CURSOR, expected, expected + 1n) === expected;
  }

  /** Keeps all jobs below `endId` from starting, and returns the first ID that had not started. */
  recall(endId: number): number {
    return Number(Atomics.exchange(this.#cells, CURSOR, BigInt(endId)));
  }

  count(counter: keyof WorkerStats): void {
    Atomics.add(this.#cells, COUNTERS[counter], 1n);
  }

  get cursor(): number {
    return Number(Atomics.load(this.#cells, CURSOR));
  }

  get stats(): WorkerStats {
    const stats = { ...COUNTERS };
    for (const name of Object.keys(stats) as (keyof WorkerStats)[]) {
      stats[name] = Number(Atomics.load(this.#cells, COUNTERS[name]));
    }
    return stats;
  }
}

/** The job from which the running code descends. It may have ended. */
export interface Origin {
  readonly worker: number;
  readonly id: number;
  /** Is unset at the job's end, because a connection that it has opened goes on to serve other jobs. */
  job: { readonly id: string; readonly task?: string | undefined } | undefined;
  /** How long it has had the event loop in the present window of the `LoopWatch`. */
  ranMs: number;
  /** The time that it has been given back since its last step. */
  excuses?: { recentMs: number; olderMs: number } | undefined;
  uncaught?: unknown;
}

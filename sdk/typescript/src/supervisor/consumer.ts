// The supervisor's side of one worker: it declares the subscription, registers its tasks, times its jobs, and drains.
//
// An aborted job keeps its lease until its handler stops, so that it does not overlap its retry. If it runs on, it
// first loses its slot, and is then written off.
//
//     busyReserve <= busySlots <= jobs.size <= leaseCount

import { isCopyDue } from "../churn.js";
import { sleep } from "../clock.js";
import { DEFAULT_CLUSTER } from "../clusters.js";
import { backoffMs } from "../connection.js";
import type { DeclarationJson } from "../declaration.js";
import type { Declaration } from "../declare.js";
import { detailsOf, isVerdict, type MillpondError, toMillpondError } from "../errors.js";
import { labelOf } from "../worker/label.js";
import { cut, inStep, withPlace } from "../worker/outcomes.js";
import {
  type AbortReason,
  type ConsumerConfig,
  type Culprit,
  type Dispatch,
  type LogLevel,
  type Roster,
  type SavedJson,
  type Settlement,
  settlementOfAbort,
  SharedState,
  type Stage,
  stepSuffix,
  type Timeout,
  type ToWorker,
} from "../worker/protocol.js";
import type { Served } from "../worker/registration.js";
import { explainMissingTask, WaitWarnings } from "../worker/router.js";
import { blockingCalls } from "./blocked.js";
import { type Claimant, ordinarySlots } from "./budget.js";
import { GIVE_BACK, type Holder, type Lease, type Leases, type RequestEvents } from "./leases.js";
import type { Link } from "./link.js";
import { keyOf, type Taken } from "./requests.js";
import { Turns } from "./turns.js";

/** What all workers of the process share. */
export interface Host {
  /** The event loop was found blocked, and has not been heard from since. */
  isBlocked: boolean;
  /** The one suspect that may run. The broker charges only suspects for a crash, so other jobs run beside it. */
  suspect: Lease | undefined;
  /** Returns the number of jobs that have started and not ended. */
  started(): number;
  /** Returns how many more jobs the event loop can bear. */
  room(): number;
  post(message: ToWorker): void;
  /** Does whatever has become possible. Every event ends with this. */
  advance(): void;
}

/** A job that has been sent to the worker, and has no settlement yet. */
interface Dispatched extends Timeout, Stage {
  readonly lease: Lease;
  readonly task: string | undefined;
  readonly dispatchTick: number;
  hasSlot: boolean;
  /** The first tick that saw it running, or its last `extend`. */
  startedAt?: number;
  abort?: Abort;
}

interface Abort {
  readonly reason: AbortReason;
  readonly at: number;
  readonly tick: number;
  /** The worker has confirmed it, or the event loop has been found blocked. */
  isChecked?: boolean;
  /** The job's signal is aborted. Until then, the worker may excuse a timeout. */
  isConfirmed?: boolean;
  /** It timed out on an event loop that another job may have blocked. */
  isCauseUnknown?: boolean;
  /** Where the event loop was blocked at its timeout. */
  place?: string;
}

/** The interval at which leases and timeouts are checked, while there are any. */
export const TICK_MS = 50;
/**
 * The event loop counts as blocked when it has not started a job, or not confirmed an abort, for 2 s. That time is
 * counted in ticks, so that a pause of the whole process is not mistaken for it.
 */
const BLOCKED_TICKS = 2000 / TICK_MS;
/** How long an aborted job keeps a slot that other handlers could use. */
const SHARED_SLOT_MS = 5000;
/** How long it keeps a slot of a stated concurrency, and at least how long it keeps its lease. */
const ABORT_TIMEOUT_MS = 30_000;
/** The time after the drain timeout by which the handlers must have stopped. */
const SHUTDOWN_GRACE_MS = 3000;
/** The time after the drain timeout by which the last settlements must be made. */
const FINAL_SETTLE_MS = 4400;
/** With several clusters, a drain waits only this long for one that confirms nothing. */
const OUTAGE_MS = 5000;
/** Takes pause while more leases than this many times the slots wait for their settlement. */
const UNSETTLED_PER_SLOT_MAX = 2;
/** After this many attempts that end the process, the backoff applies. Its first waits are too short for other jobs. */
const SPACED_CRASHES = 2;
/** An application may add its tasks in turn, so one counts as missing once none has been added for this long. */
const TASKS_QUIET_MS = 5000;
const REFUSAL_PAUSE_MS = 5000;
const OUTAGE_PAUSE_MS = 500;
// How long the start and the end of a worker wait for the broker to learn of them.
const REGISTER_WAIT_MS = 3000;
const UNREGISTER_WAIT_MS = 500;

export class Consumer implements Claimant, Holder, Served {
  readonly id: number;
  readonly topic: string;
  readonly subscription: string;
  readonly key: string;
  readonly concurrency: number | undefined;
  readonly shared: SharedState;
  state: "starting" | "running" | "draining" | "finishing" | "stopped" = "starting";
  /** It has no tasks unless this worker is a queue's. */
  roster: Roster = { max_attempts: 0, tasks: [] };
  busySlots = 0;
  busyReserve = 0;
  turnedAt = 0;
  leaseCount = 0;
  readonly #config: ConsumerConfig;
  readonly #host: Host;
  readonly #link: Link;
  readonly #leases: Leases;
  readonly #events: RequestEvents;
  /** The client's limit on all its jobs. */
  readonly #limit: number | undefined;
  #jobs = new Map<number, Dispatched>();
  readonly #waitWarnings = new WaitWarnings();
  #tasks = new Set<string>();
  #tasksChangedAt = -Infinity;
  #turns: Turns | undefined;
  #hasStated = false;
  #nextId = 0;
  #ticks = 0;
  #drainEnd = Infinity;
  /** The last tick at which no settlement was waiting for the broker. */
  #settledAt = -Infinity;
  #error: MillpondError | undefined;
  /** The broker's last refusal of a take, until a message arrives. */
  #refusal: MillpondError | undefined;
  #isPaused = false;

  constructor(
    id: number,
    config: ConsumerConfig,
    pool: { host: Host; link: Link; leases: Leases; events: RequestEvents; limit: number | undefined },
  ) {
    this.id = id;
    this.topic = config.topic.name;
    this.subscription = config.subscription.name;
    this.key = keyOf(this);
    this.concurrency = config.concurrency;
    this.shared = new SharedState(config.shared);
    this.#config = config;
    this.#host = pool.host;
    this.#link = pool.link;
    this.#leases = pool.leases;
    this.#events = pool.events;
    this.#limit = pool.limit;
  }

  get slots(): number {
    return ordinarySlots({ concurrency: this.concurrency, hasReserve: this.#wantsReserve }, this.#limit);
  }

  get slotsElsewhere(): number {
    return this.#turns?.elsewhere(this, ordinarySlots(this, this.#limit)) ?? 0;
  }

  get hasReserve(): boolean {
    return this.#wantsReserve && this.#link.registration.covers(this);
  }

  /** The queue has several tasks, and a take can choose among them. */
  get #wantsReserve(): boolean {
    return this.#tasks.size > 1 && !this.#link.registration.ignoresExceptTasks(this);
  }

  get started(): number {
    return [...this.#jobs.keys()].filter((id) => id < this.shared.cursor).length;
  }

  get needsTicks(): boolean {
    return this.leaseCount > 0 || this.state === "draining" || !!this.#turns?.hasClaims;
  }

  get isDraining(): boolean {
    return this.state === "draining";
  }

  get isDrained(): boolean {
    return this.state === "draining" && this.leaseCount === 0;
  }

  get isForbidden(): boolean {
    return this.#isPaused && this.#refusal !== undefined && this.#refusal.status !== 404;
  }

  /** Shares a stated concurrency with those of `others` that run the same handler on another home. */
  joinGroup(others: Consumer[]): void {
    const { group } = this.#config;
    if (group === undefined || this.concurrency === undefined) return;
    const member = others.find((other) => other.#config.group === group);
    this.#turns = (member && member.#turns) ?? new Turns();
    this.#turns.homes.add(this);
  }

  mayTake(count: number): boolean {
    const isBehind = this.leaseCount - this.#jobs.size > UNSETTLED_PER_SLOT_MAX * (this.busySlots + count);
    return this.state === "running" && !this.#host.isBlocked && !this.#isPaused && !isBehind;
  }

  /** Returns the tasks that a take for a reserved slot must leave out, or undefined if that is all of them. */
  exceptTasks(): string[] | undefined {
    const running = new Set<string>();
    for (const { task = "", hasSlot } of this.#jobs.values()) if (hasSlot && this.#tasks.has(task)) running.add(task);
    return running.size < this.#tasks.size ? [...running] : undefined;
  }

  setTasks(roster: Roster): void {
    this.roster = roster;
    this.#tasksChangedAt = performance.now();
    this.#tasks = new Set(roster.tasks.map(({ task }) => task));
    if (this.#hasStated && (this.state === "starting" || this.state === "running"))
      void this.#link.heartbeat.state(this);
  }

  declare(declaration: DeclarationJson): void {
    this.#link.declarations.replace(declaration);
  }

  /** Declares the subscription, however long the broker is unreachable. */
  async start(siblings: Declaration[]): Promise<void> {
    const warn = (text: string) => this.log("warn", text);
    this.#link.registration.starting.add(this);
    for (let failures = 0; this.state === "starting"; failures++) {
      const error = await this.#link.declarations.prepare(this.#config, siblings, warn).catch(toMillpondError);
      if (!error) {
        await this.#register();
        this.#begin();
      } else if (preventsStart(error, this.#link.urlCount - failures - 1)) {
        if (this.#events.survives(error)) await sleep(REFUSAL_PAUSE_MS);
        else this.fail(error);
      } else {
        this.#events.onOutage(`start ${this.key}`, error);
        this.#host.advance();
        await sleep(backoffMs(failures));
      }
    }
    this.#link.registration.starting.delete(this);
    this.#host.advance();
  }

  /** Fills slots with the messages of a take, and gives back those that cannot run now. */
  accept(taken: Taken, fitting: number, slots: "ordinary" | "reserved"): Dispatch {
    const now = performance.now();
    const firstId = this.#nextId;
    const timeoutMs = taken.processing_timeout_ms;
    const isQueue = this.#tasks.size > 0;
    const isRegistered = isQueue && this.#link.registration.covers(this);
    const messages: Dispatch["messages"] = [];
    if (this.#turns && this.concurrency !== undefined) {
      const limit = slots === "reserved" ? this.concurrency : ordinarySlots(this, this.#limit);
      fitting = Math.min(fitting, this.#turns.admit(this, limit, taken.messages.length));
    }
    for (const [position, message] of taken.messages.entries()) {
      const lease = this.#leases.add(this, message, taken.lease_ms, now);
      const hasSlot = this.state === "running" && messages.length < fitting;
      if (!hasSlot || this.#host.isBlocked || (message.suspect && this.#host.suspect)) {
        this.#leases.settle(lease, GIVE_BACK);
        continue;
      }
      if (message.suspect) this.#host.suspect = lease;
      lease.awaitsVerdict = isRegistered && message.last_attempt;
      const task = isQueue ? lease.task : undefined;
      if (isCopyDue(this.#nextId)) this.#jobs = new Map(this.#jobs);
      this.#jobs.set(this.#nextId++, { lease, task, timeoutMs, dispatchTick: this.#ticks, hasSlot: true });
      this.#refusal = undefined;
      messages.push(position);
    }
    this.busySlots += messages.length;
    if (slots === "reserved") this.busyReserve += messages.length;
    // If an ordinary slot was free, all the running jobs fit in those.
    else if (messages.length > 0) {
      this.busyReserve = 0;
      this.turnedAt = now;
    }
    return { worker: this.id, firstId, timeoutMs, isRegistered, messages };
  }

  /** Leaves the subscription out of takes for a while, after an error that concerns only it. */
  pause(error: MillpondError): void {
    const isRefusal = isVerdict(error);
    if (isRefusal && error.code !== this.#refusal?.code) {
      this.log("error", `cannot take messages, and will try every ${REFUSAL_PAUSE_MS / 1000} s: ${error.message}`);
      this.#refusal = error;
    }
    this.#isPaused = true;
    void sleep(isRefusal ? REFUSAL_PAUSE_MS : OUTAGE_PAUSE_MS).then(() => {
      this.#isPaused = false;
      this.#host.advance();
    });
  }

  /** Frees a job's slot, and settles it. */
  end(id: number, settlement: Settlement): void {
    const job = this.#jobs.get(id);
    if (!job) return;
    if (settlement.outcome === "nack") this.confirmAbort(id);
    this.#jobs.delete(id);
    if (job.hasSlot) this.#freeSlot();
    if (this.#config.reportsOutcomes || job.lease.awaitsVerdict) {
      job.lease.onEnd = (outcome, death) => this.#host.post({ type: "settled", worker: this.id, id, outcome, death });
    }
    // As after a crash, leases that run out lead the broker to the cause.
    if (job.abort?.isCauseUnknown && settlement.outcome === "nack") this.#leases.abandon(job.lease);
    else this.#leases.settle(job.lease, withPlace(settlement, job.abort?.place));
  }

  extend(id: number): void {
    const job = this.#jobs.get(id);
    if (job) job.startedAt = performance.now();
  }

  progress(id: number, value: unknown): void {
    const job = this.#jobs.get(id);
    if (job) this.#leases.setProgress(job.lease, value);
  }

  async save(id: number, values: SavedJson[]): Promise<void> {
    // The notice that a job has been written off ends its wait.
    const job = this.#jobs.get(id);
    if (!job) return;
    const failure = await this.#leases.save(job.lease, values);
    const error = failure && { message: failure.message, details: detailsOf(failure) };
    this.#host.post({ type: "saved", worker: this.id, id, error });
    this.#host.advance();
  }

  setStage(id: number, stage: Stage): void {
    const job = this.#jobs.get(id);
    if (job) Object.assign(job, stage);
  }

  limit(id: number, timeout: Timeout, afterFailure: Lease["afterFailure"]): void {
    const job = this.#jobs.get(id);
    if (!job) return;
    Object.assign(job, timeout);
    job.lease.afterFailure = afterFailure;
  }

  confirmAbort(id: number): void {
    const job = this.#jobs.get(id);
    if (!job?.abort || job.abort.isConfirmed) return;
    job.abort.isChecked = job.abort.isConfirmed = true;
    if (job.abort.reason !== "timeout") return;
    const problem = `has exceeded the processing timeout of ${job.timeoutMs} ms${stepSuffix(job.runningStep)}`;
    this.log("warn", `${labelOf(job.lease)} ${problem}`);
  }

  /** Moves a job's deadline, and withdraws its timeout. */
  excuse(id: number, remainingMs: number): void {
    const job = this.#jobs.get(id);
    if (!job || (job.abort && job.abort.reason !== "timeout")) return;
    job.abort = undefined;
    job.startedAt = performance.now() + remainingMs - job.timeoutMs;
  }

  onWaiting(task: string): void {
    if (performance.now() < this.#tasksChangedAt + TASKS_QUIET_MS) return;
    if (this.#tasks.has(task) || !this.#waitWarnings.isDue(task)) return;
    this.log("warn", `a job waits for a deployment: ${explainMissingTask(task)}`);
  }

  onLost(lease: Lease): void {
    for (const [id, job] of this.#jobs) {
      if (job.lease !== lease) continue;
      if (id >= this.shared.cursor) this.#recall();
      if (job.abort?.reason === "timeout" && !job.abort.isConfirmed) job.abort = undefined;
      this.#abort(id, job, "lease_lost");
      return;
    }
  }

  /** `respondedAt` is the time of the cluster's last response, or Infinity if a drain should wait out any outage. */
  tick(now: number, respondedAt: number): void {
    const cursor = this.shared.cursor;
    this.#ticks++;
    for (const [id, job] of this.#jobs) {
      if (id >= cursor) {
        // Other workers can run what this one cannot start.
        if (this.#ticks - job.dispatchTick > BLOCKED_TICKS && this.#recall() > 0) this.#host.isBlocked = true;
        break;
      }
      job.startedAt ??= now;
      if (job.abort) {
        this.#checkAborted(id, job, job.abort, now);
      } else if (now - job.startedAt >= job.timeoutMs) {
        this.#abort(id, job, "timeout");
      }
    }
    if (this.leaseCount === this.#jobs.size) this.#settledAt = now;
    if (this.state !== "draining") return;
    if (this.#jobs.size === 0 && now >= Math.max(this.#settledAt, respondedAt) + OUTAGE_MS) this.#giveUp();
    else if (now >= this.#drainEnd) this.#endDrain(now);
  }

  /** Stops taking. A later call can only shorten the drain. */
  drain(timeoutMs: number): void {
    if (this.state === "finishing" || this.state === "stopped") return;
    if (this.state === "running") this.#host.post({ type: "draining", worker: this.id });
    this.state = "draining";
    this.#drainEnd = Math.min(this.#drainEnd, performance.now() + timeoutMs);
    if (timeoutMs > 0 && this.#jobs.size > 0) this.#link.heartbeat.hurry();
    this.#recall();
  }

  /** Ends every job, because the process is exiting. Each started delivery counts, so a wrong culprit causes no loop. */
  exit(culprit: Culprit | undefined): void {
    this.drain(0);
    for (const [id, job] of this.#jobs) {
      const { lease, abort } = job;
      if (culprit?.worker === this.id && culprit.id === id) {
        const delay_ms = culprit.attempt <= SPACED_CRASHES ? lease.leaseMs : undefined;
        this.end(id, { outcome: "nack", reason: cut(inStep(culprit.reason, job.runningStep)), delay_ms });
      } else {
        // Without a culprit, the broker must see a lost worker to find one. `end` then only frees the slot.
        if (!culprit && !abort) this.#leases.expire(lease);
        this.end(id, settlementOfAbort(abort?.reason ?? "shutdown", job));
      }
    }
  }

  fail(error: MillpondError): void {
    const { cluster = DEFAULT_CLUSTER } = this.#config.topic;
    if (!this.#error && cluster !== DEFAULT_CLUSTER)
      this.log("error", `stopping, because the worker cannot run on the cluster ${cluster}`);
    this.#error ??= error;
    this.drain(this.#config.drainTimeoutMs);
  }

  async finish(): Promise<void> {
    const error = this.#error && { message: this.#error.message, details: detailsOf(this.#error) };
    this.state = "finishing";
    await Promise.race([this.#link.heartbeat.leave(this), sleep(UNREGISTER_WAIT_MS)]);
    this.state = "stopped";
    this.#host.post({ type: "stopped", worker: this.id, error });
    this.#host.advance();
  }

  log(level: LogLevel, message: string): void {
    this.#host.post({ type: "log", worker: this.id, level, message: `${this.key}: ${message}` });
  }

  logDeath(offset: number, message: string): void {
    this.#host.post({ type: "death", worker: this.id, offset, message });
  }

  async #register(): Promise<void> {
    if (this.#tasks.size === 0 || this.state !== "starting") return;
    this.#hasStated = true;
    await Promise.race([this.#link.heartbeat.state(this), sleep(REGISTER_WAIT_MS)]);
  }

  /** A job in a reserved slot moves to the slot that any other job frees. */
  #freeSlot(): void {
    this.busySlots--;
    if (this.busyReserve > 0) this.busyReserve--;
    else this.turnedAt = performance.now();
  }

  #begin(): void {
    if (this.state !== "starting") return;
    this.state = "running";
    this.#host.post({ type: "ready", worker: this.id });
  }

  #abort(id: number, job: Dispatched, reason: AbortReason): Abort {
    if (!job.abort) this.#host.post({ type: "abort", worker: this.id, id, reason, cancelled: job.lease.isCancelled });
    return (job.abort ??= { reason, at: performance.now(), tick: this.#ticks });
  }

  #checkAborted(id: number, job: Dispatched, abort: Abort, now: number): void {
    if (!abort.isChecked) {
      if (this.#ticks - abort.tick <= BLOCKED_TICKS) return;
      abort.isChecked = this.#host.isBlocked = true;
      abort.isCauseUnknown = job.lease !== this.#host.suspect && this.#host.started() > 1;
      if (abort.reason === "timeout") void this.#locateBlock(job, abort);
      // The other jobs of this tick must still count this one.
      return;
    }
    const { abortTimeoutMs } = this.#config;
    const slotMs = abortTimeoutMs ?? (this.concurrency === undefined ? SHARED_SLOT_MS : ABORT_TIMEOUT_MS);
    if (job.hasSlot && abort.isConfirmed && now - abort.at >= slotMs) {
      this.log(
        "error",
        `the handler of ${labelOf(job.lease)} has ignored job.signal for ${slotMs} ms; its slot is reused`,
      );
      if (job.lease === this.#host.suspect) this.#host.suspect = undefined;
      job.hasSlot = false;
      this.#freeSlot();
    }
    if (now - abort.at >= (abortTimeoutMs ?? Math.max(ABORT_TIMEOUT_MS, job.timeoutMs))) this.#writeOff(id, job, abort);
  }

  async #locateBlock(job: Dispatched, abort: Abort): Promise<void> {
    const calls = await blockingCalls();
    if (calls === undefined) return;
    abort.place = `the event loop was blocked here:\n${calls}`;
    this.log("warn", `${labelOf(job.lease)} is overdue, and ${abort.place}`);
  }

  /** Settles a job whose handler still runs, because JavaScript cannot end it. */
  #writeOff(id: number, job: Dispatched, { reason }: Abort): void {
    this.#host.post({ type: "write_off", worker: this.id, id, reason });
    this.end(id, settlementOfAbort(reason, job));
  }

  /** Gives back the jobs that have not started, and returns their number. */
  #recall(): number {
    const first = this.shared.recall(this.#nextId);
    for (let id = first; id < this.#nextId; id++) this.end(id, GIVE_BACK);
    return this.#nextId - first;
  }

  #endDrain(now: number): void {
    for (const [id, job] of this.#jobs) {
      const abort = this.#abort(id, job, "shutdown");
      if (now < this.#drainEnd + SHUTDOWN_GRACE_MS) continue;
      this.log("warn", `giving up ${labelOf(job.lease)} at the end of the drain, although its handler still runs`);
      this.#writeOff(id, job, abort);
    }
    if (now >= this.#drainEnd + FINAL_SETTLE_MS) this.#giveUp();
  }

  #giveUp(): void {
    if (this.leaseCount > 0) {
      this.log("warn", `stopping with ${this.leaseCount} messages unsettled, because the broker does not respond`);
    }
    this.#leases.abandonAll(this);
    void this.finish();
  }
}

function preventsStart(error: MillpondError, untriedUrls: number): boolean {
  if (isVerdict(error) || error.class === "version") return true;
  // A failure of TLS may concern only one member.
  return !error.isTemporary && error.status === undefined && untriedUrls <= 0;
}

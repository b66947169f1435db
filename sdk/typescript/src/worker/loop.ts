// Measures how long jobs keep each other from the event loop, which extends their timeouts.
//
// Time is cut into windows. If several jobs run and the loop is mostly busy, each is *excused* for the busy time that
// was not its own: that time does not count towards its timeout.
// A job's first, synchronous step is always measured. Its later steps need an async hook, which slows every
// promise, so that is on only after such a window. Until then, all jobs are excused.
//
// A job that takes no step for several turns of the loop was not waiting for it. It loses its excuse, so a job that hangs
// times out beside any backlog.
//
// The number of jobs is limited only while one turn of the loop takes much of a timeout, because that slows every queue.

import { createHook } from "node:async_hooks";
import { performance } from "node:perf_hooks";
import { scheduler } from "node:timers/promises";

import { clearTimeout, setTimeout } from "../clock.js";
import type { RunningJob } from "./job.js";
import type { Origin } from "./protocol.js";

export interface LoopHost {
  running(): RunningJob<unknown>[];
  /** Returns the job from which the running code descends. */
  origin(): Origin | undefined;
  /** Sets the number of jobs that the process may have. */
  limit(jobsMax: number): void;
  /** Tells the supervisor of ended jobs and new deadlines, because its messages are not read during a long turn. */
  announce(jobs: RunningJob<unknown>[]): void;
}

const WINDOW_MS = 100;
/** A window that ends this late has had a block, which has also delayed the jobs that were waiting. */
const LATE_MS = 30;
/** Jobs that end at a shorter interval do not hold each other up, and would feel the hook. */
const SHORT_JOB_MS = 2;
/** How long the hook stays on after a busy window. */
const MEASURE_MS = 10_000;
/** Jobs contend for the loop when two in turn have taken a step of this length. */
const BLOCK_MS = 100;
/** A timeout that lasts fewer turns of such a loop is at risk. */
const TURNS_PER_TIMEOUT_MIN = 4;
const WARNING_INTERVAL_MS = 60_000;
/** The limit is then at least halved, and leaves as many jobs as can each take a step in this time. */
const TURN_MS = 500;
const JOBS_MIN = 2;
/** The limit is lifted once it has doubled beyond any concurrency. */
const JOBS_MAX = 10_000;
/** After this many windows in which no job has started or ended, one more may start, so long jobs lock no other out. */
const STAGNANT_WINDOWS = 4;
/** An excuse lapses after one to two periods of this many turns. */
const PERIOD_TURNS = 4;
const ANNOUNCE_MS = 500;
/** How long a risk is remembered, and how long the limit stays while the worker has no job, as during a slow take. */
const HOLD_MS = 5000;

export class LoopWatch {
  readonly #host: LoopHost;
  #hook: ReturnType<typeof createHook> | undefined;
  #measuresUntil = 0;
  /** The job whose step is running, and those whose steps it has interrupted. */
  #current: Origin | undefined;
  readonly #outer: (Origin | undefined)[] = [];
  #stepStart = 0;
  /** Ends the window. There is none while no job runs. */
  #timer: NodeJS.Timeout | undefined;
  #windowStart = 0;
  #busyBeforeMs = 0;
  #ended = 0;
  #stagnantWindows = 0;
  #lastBlocker: Origin | undefined;
  #isContended = false;
  #jobsMax = Infinity;
  #holdsUntil = 0;
  #announcedAt = 0;
  #turns = 0;
  /** The start of the turn that is being counted. */
  #turnStart: number | undefined;
  #riskEndsAt = 0;
  #warnAt = 0;

  constructor(host: LoopHost) {
    this.#host = host;
  }

  /** Must be called before a job counts as running, so that it is not excused for an earlier block. */
  beforeStart(): void {
    if (this.#timer) this.#endWindowIfDue();
    else this.#beginWindow();
    this.#stagnantWindows = 0;
  }

  /** Must be called while the job still counts as running, so that the others are excused for its last step. */
  beforeEnd(): void {
    this.#ended++;
    this.#stagnantWindows = 0;
    this.#endWindowIfDue();
  }

  enter(origin: Origin | undefined): void {
    this.#outer.push(this.#current);
    if (origin !== this.#current) this.#switchTo(origin);
  }

  leave(): void {
    const origin = this.#outer.pop();
    if (origin !== this.#current) this.#switchTo(origin);
  }

  /** Brings the deadlines of all jobs up to date after a block. */
  readonly update = (): void => this.#endWindowIfDue();

  close(): void {
    clearTimeout(this.#timer);
    this.#timer = undefined;
    this.#stopMeasuring();
  }

  #switchTo(next: Origin | undefined): void {
    const origin = this.#current;
    const now = performance.now();
    if (origin) origin.ranMs += now - this.#stepStart;
    if (origin && origin !== this.#lastBlocker && now - this.#stepStart >= BLOCK_MS) {
      this.#isContended ||= this.#lastBlocker !== undefined;
      this.#lastBlocker = origin;
    }
    this.#current = next;
    this.#stepStart = now;
  }

  #beginWindow(): void {
    clearTimeout(this.#timer);
    this.#timer = setTimeout(() => {
      if (this.#endWindow() === 0 && this.#jobsMax === Infinity && !this.#hook) this.close();
    }, WINDOW_MS);
    // A test's fake timer may be a number.
    (this.#timer as Partial<NodeJS.Timeout>).unref?.();
    this.#windowStart = performance.now();
    this.#busyBeforeMs = totalBusyMs();
    this.#ended = 0;
  }

  #endWindowIfDue(): void {
    if (this.#timer && performance.now() - this.#windowStart >= WINDOW_MS) this.#endWindow();
  }

  /** Returns the number of running jobs. */
  #endWindow(): number {
    this.#switchTo(this.#current);
    const jobs = this.#host.running();
    const now = performance.now();
    const lengthMs = now - this.#windowStart;
    const busyMs = totalBusyMs() - this.#busyBeforeMs;
    const areJobsShort = this.#ended * SHORT_JOB_MS > lengthMs;
    const isCrowded = jobs.length > 1 && busyMs > lengthMs / 2;
    if (isCrowded) this.#excuse(jobs, busyMs, lengthMs >= WINDOW_MS + LATE_MS);
    for (const job of jobs) confirm(job.origin as Origin);
    this.#isContended ||= isCrowded && !this.#hook && lengthMs > TURN_MS;
    if (isCrowded && !areJobsShort) this.#measureUntil(now + MEASURE_MS);
    else if (this.#hook && (areJobsShort || now >= this.#measuresUntil)) this.#stopMeasuring();
    this.#isContended &&= this.#checkRisk(jobs, now - (this.#turnStart ?? this.#windowStart));
    this.#adaptLimit(jobs.length, Math.min(TURN_MS / lengthMs, 0.5));
    this.#beginWindow();
    return jobs.length;
  }

  #excuse(jobs: RunningJob<unknown>[], busyMs: number, isLate: boolean): void {
    const isNewPeriod = this.#turns >= PERIOD_TURNS;
    if (isNewPeriod) this.#turns = 0;
    if (this.#turnStart === undefined) void this.#countTurn();
    for (const job of jobs) {
      const origin = job.origin as Origin;
      const excuses = (origin.excuses ??= { recentMs: 0, olderMs: 0 });
      if (isNewPeriod && origin.ranMs === 0) {
        job.excuse(-excuses.olderMs);
        excuses.olderMs = excuses.recentMs;
        excuses.recentMs = 0;
      }
      if (isLate || origin.ranMs > 0) excuses.recentMs += job.excuse(Math.max(busyMs - origin.ranMs, 0));
    }
    if (performance.now() < this.#announcedAt + ANNOUNCE_MS || !isLate) return;
    this.#announcedAt = performance.now();
    this.#host.announce(jobs);
  }

  async #countTurn(): Promise<void> {
    this.#turnStart = this.#windowStart;
    await scheduler.yield();
    this.#turnStart = undefined;
    this.#turns++;
  }

  #afterStep(): void {
    this.leave();
    // The window's timer cannot fire between the steps of one turn.
    if (this.#stepStart - this.#windowStart >= TURN_MS) this.#endWindow();
  }

  #measureUntil(end: number): void {
    this.#measuresUntil = end;
    this.#hook ??= createHook({
      before: () => this.enter(this.#host.origin()),
      after: () => this.#afterStep(),
    }).enable();
  }

  #stopMeasuring(): void {
    this.#hook?.disable();
    this.#hook = this.#current = this.#lastBlocker = undefined;
    this.#outer.length = 0;
  }

  /** Returns whether this turn or a recent one has put a timeout at risk, and logs that. */
  #checkRisk(jobs: RunningJob<unknown>[], turnMs: number): boolean {
    const job = jobs.find(({ timeoutMs }) => timeoutMs < TURNS_PER_TIMEOUT_MIN * turnMs);
    if (job?.warn && performance.now() >= this.#warnAt) {
      this.#warnAt = performance.now() + WARNING_INTERVAL_MS;
      job.warn(
        `this process takes fewer jobs, because they have blocked the event loop for ${Math.round(turnMs)} ms and one ` +
          `has a processingTimeout of ${job.timeoutMs} ms; give jobs that compute a lower concurrency or their own process`,
      );
    }
    // The limit itself shortens the turns.
    if (job) this.#riskEndsAt = performance.now() + HOLD_MS;
    return performance.now() < this.#riskEndsAt;
  }

  #adaptLimit(running: number, factor: number): void {
    const before = this.#jobsMax;
    if (this.#isContended) this.#holdsUntil = performance.now() + HOLD_MS;
    else if (running === 0 && this.#ended <= before && performance.now() < this.#holdsUntil) return;
    if (!this.#isContended) this.#jobsMax = 2 * before > JOBS_MAX ? Infinity : 2 * before;
    else if (++this.#stagnantWindows > STAGNANT_WINDOWS) this.#jobsMax = running + 1;
    else this.#jobsMax = Math.max(Math.floor(Math.min(before, running) * factor), JOBS_MIN);
    this.#isContended = false;
    if (this.#jobsMax !== before) this.#host.limit(this.#jobsMax);
  }
}

/** Makes the excuses of a job that has taken a step final. */
function confirm(origin: Origin): void {
  if (origin.ranMs > 0) {
    origin.ranMs = 0;
    origin.excuses = undefined;
  }
}

/** Returns how long the event loop has been busy. It stays 0 in a runtime that does not tell, so no job is excused there. */
function totalBusyMs(): number {
  try {
    return performance.eventLoopUtilization().active;
  } catch {
    return 0;
  }
}

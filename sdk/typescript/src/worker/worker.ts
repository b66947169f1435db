// A worker's side in the application's thread: it starts the jobs that the supervisor dispatches, and reports their ends.

import { AsyncResource } from "node:async_hooks";

import { isCopyDue } from "../churn.js";
import { clearTimeout, setTimeout } from "../clock.js";
import type { DeclarationJson } from "../declaration.js";
import type { Declaration } from "../declare.js";
import { type Duration, TIMER_MS_MAX, toMs } from "../duration.js";
import { MillpondError, toMillpondError } from "../errors.js";
import { warnOfOptions } from "../ignored.js";
import { settingsJson, type SubscriptionOptions } from "../settings.js";
import type { JobScope, JobStore, RunningJob } from "./job.js";
import {
  ACK,
  type Culprit,
  type Outcome,
  type PoolConfig,
  SharedState,
  type TakenMessageJson,
  type Terms,
  type WorkerCommand,
  type WorkerEvent,
  type WorkerLimits,
  type WorkerStats,
  type Origin,
} from "./protocol.js";
import { Router } from "./router.js";
import { Runner, type RunnerConfig } from "./runner.js";
import { type Attached, supervisorThread } from "./thread.js";

export interface WorkOptions extends SubscriptionOptions {
  /** The number of jobs that run at once, from 1 to 10,000. Default: a share of the client's slots. */
  concurrency?: number;
  /** How long a stopping worker lets its handlers run. It then aborts them, and waits up to 3 s more. Default: 25 s. */
  drainTimeout?: Duration;
  /**
   * How long a handler that ignores its aborted signal keeps its slot and its lease. By default it keeps the slot for
   * 5 s, or 30 s with `concurrency`, and the lease for another processing timeout, but at least 30 s.
   */
  abortTimeout?: Duration;
}

export interface Worker {
  /** Resolves once the subscription exists on a home, or the worker has been stopped. It waits for a broker that is unreachable. */
  readonly ready: Promise<void>;
  /**
   * Resolves once the worker has stopped. It rejects if an error has stopped it, such as a revoked token. Like any
   * rejection, that ends the process unless it is handled.
   */
  readonly done: Promise<void>;
  readonly stats: WorkerStats;
  /** Stops taking messages, and resolves once the running jobs are settled or released. It never rejects. */
  stop(options?: { drainTimeout?: Duration }): Promise<void>;
}

export interface ManagedWorker extends Worker {
  /** Like `done`, but it never rejects, so waiting for it does not hide an error from the application. */
  readonly ended: Promise<void>;
  /** It starts no more jobs. */
  readonly isStopping: boolean;
}

export interface WorkerPlan extends WorkerLimits {
  runner: Runner;
}

export interface Lifecycle {
  /** The worker starts when this resolves, and fails if it rejects. */
  startup: Promise<unknown>;
  /** Returns the topic's subscriptions whose handlers `only` or `exclude` has left out. */
  siblings(): Declaration[];
  /** Returns all that the application declares on the worker's cluster. */
  declaration(): DeclarationJson;
  /** Returns true if the worker may end without an error, although the broker has refused its start. */
  excuses(refusal: MillpondError): boolean;
  /** Runs after the drain, and before `done`. */
  onDrained(): Promise<void>;
}

const CONCURRENCY_MAX = 10_000;
/** Below the 30 s that Kubernetes waits before SIGKILL. */
const DRAIN_TIMEOUT_MS = 25_000;
/** How long a drained worker waits for the calls of `onSettled`. */
const HOOKS_WAIT_MS = 5000;
const RECENT_SCOPES_MAX = 256;

export function checkConcurrency(concurrency: number | undefined): void {
  if (
    concurrency !== undefined &&
    (!Number.isInteger(concurrency) || concurrency < 1 || concurrency > CONCURRENCY_MAX)
  ) {
    throw new RangeError(`concurrency is ${concurrency}, but must be a whole number from 1 to ${CONCURRENCY_MAX}`);
  }
}

/** Checks a worker's options, and fills in the defaults. */
export function planWorker(
  given: Omit<RunnerConfig, "subscription"> & { subscription: string; options: WorkOptions },
): WorkerPlan {
  const { subscription, options, ...shared } = given;
  const { concurrency, drainTimeout, abortTimeout, ...settings } = options;
  checkConcurrency(concurrency);
  const runner = new Runner({
    ...shared,
    subscription: { name: subscription, settings: { from: "earliest", ...settingsJson(settings) } },
  });
  return {
    runner,
    concurrency,
    drainTimeoutMs: toMs("drainTimeout", drainTimeout ?? DRAIN_TIMEOUT_MS),
    abortTimeoutMs: abortTimeout === undefined ? undefined : toMs("abortTimeout", abortTimeout, TIMER_MS_MAX),
  };
}

/** Returns a worker that takes no messages. */
export function idleWorker(onStop: () => void): ManagedWorker {
  const done: PromiseWithResolvers<void> = Promise.withResolvers();
  const worker = {
    ready: Promise.resolve(),
    done: done.promise,
    ended: done.promise,
    stats: new SharedState().stats,
    isStopping: false,
    stop: () => {
      worker.isStopping = true;
      onStop();
      done.resolve();
      return done.promise;
    },
  };
  return worker;
}

export class SupervisedWorker implements ManagedWorker, Attached {
  readonly #plan: WorkerPlan;
  readonly #lifecycle: Lifecycle;
  readonly #shared = new SharedState();
  readonly #supervisor = supervisorThread();
  readonly #id = this.#supervisor.attach(this);
  /** Handlers see the `AsyncLocalStorage` of their own `work` call, not that of the thread's first worker. */
  readonly #scope = new AsyncResource("MillpondWorker");
  readonly #ready: PromiseWithResolvers<void> = Promise.withResolvers();
  readonly #done: PromiseWithResolvers<void> = Promise.withResolvers();
  readonly #ended: PromiseWithResolvers<void> = Promise.withResolvers();
  #running = new Map<number, RunningJob<unknown>>();
  /** The jobs whose outcome `onSettled` or the log has yet to get, and the hook's calls in progress. */
  #unsettled = new Map<number, RunningJob<unknown>>();
  readonly #hookCalls = new Set<Promise<void>>();
  /** By offset, for a death that only the broker's response shows. */
  readonly #recentScopes = new Map<number, JobScope>();
  /** The save that each job has in flight. */
  readonly #saves = new Map<number, (error: MillpondError | undefined) => void>();
  readonly #store: JobStore = {
    save: (job, values) =>
      new Promise((resolve) => {
        const { id } = job.origin as Origin;
        this.#saves.set(id, resolve);
        this.#post({ type: "save", id, values });
      }),
    noteStage: ({ origin, runningStep }) =>
      this.#post({ type: "stage", id: (origin as Origin).id, stage: { runningStep } }),
  };
  #startupError: MillpondError | undefined;
  #hasStarted = false;
  #isStopping = false;
  #isReady = false;
  #isReadyAwaited = false;

  constructor(plan: WorkerPlan, pool: PoolConfig, lifecycle: Lifecycle) {
    const { runner, ...limits } = plan;
    const { topic, subscription, onSettled } = runner.config;
    const config = { topic, subscription, ...limits, reportsOutcomes: !!onSettled, shared: this.#shared.buffer };
    this.#plan = plan;
    this.#lifecycle = lifecycle;
    this.#post({ type: "attach", pool, config });
    lifecycle.startup.then(
      () => {
        this.#hasStarted = true;
        this.redeclare();
        if (runner.config.route instanceof Router) this.#followTasks(runner.config.route);
        this.#post({ type: "start", siblings: lifecycle.siblings() });
      },
      (error: unknown) => {
        this.#startupError = toMillpondError(error);
        return this.stop();
      },
    );
  }

  get ready(): Promise<void> {
    this.#isReadyAwaited = true;
    return this.#ready.promise;
  }

  get done(): Promise<void> {
    return this.#done.promise;
  }

  get ended(): Promise<void> {
    return this.#ended.promise;
  }

  get isStopping(): boolean {
    return this.#isStopping;
  }

  get running(): Iterable<RunningJob<unknown>> {
    return this.#running.values();
  }

  get stats(): WorkerStats {
    return this.#shared.stats;
  }

  stop(options: { drainTimeout?: Duration } = {}): Promise<void> {
    const { drainTimeout = this.#plan.drainTimeoutMs } = options;
    warnOfOptions(this.#plan.runner.config.warnOnce, "stop", options, ["drainTimeout"]);
    this.#post({ type: "stop", drainTimeoutMs: toMs("drainTimeout", drainTimeout) });
    // The supervisor gives the waiting jobs back, so none may start while the request is on its way.
    this.#isStopping = true;
    return this.ended;
  }

  /** Gives the supervisor the application's declaration. Returns false if this worker is not running. */
  redeclare(): boolean {
    if (!this.#hasStarted || this.#isStopping) return false;
    this.#post({ type: "declare", declaration: this.#lifecycle.declaration() });
    return true;
  }

  startJob(id: number, message: TakenMessageJson, terms: Terms): boolean {
    if (this.#isStopping || !this.#shared.start(id)) return false;
    const { runner } = this.#plan;
    const { loop } = this.#supervisor;
    loop.beforeStart();
    const job = runner.job(message, terms, () => this.#post({ type: "extend", id }));
    job.onProgress = (value) => this.#post({ type: "progress", id, value });
    job.onOverdue = loop.update;
    job.store = this.#store;
    const origin: Origin = (job.origin = { worker: this.#id, id, job, ranMs: 0 });
    const { afterFailure, timeoutMs, isTimeoutAnOutage } = job;
    // This precedes the handler, which may block the event loop or end the process.
    if (afterFailure || isTimeoutAnOutage || timeoutMs !== terms.timeoutMs)
      this.#post({ type: "limit", id, timeout: { timeoutMs, isTimeoutAnOutage }, afterFailure });
    if (isCopyDue(id)) {
      this.#running = new Map(this.#running);
      this.#unsettled = new Map(this.#unsettled);
    }
    this.#running.set(id, job);
    if (runner.config.onSettled || (job.isRegistered && job.lastAttempt)) this.#unsettled.set(id, job);
    void this.#scope
      .runInAsyncScope(() => this.#supervisor.runAs(origin, () => runner.run(job)))
      .then(({ settlement }) => {
        loop.beforeEnd();
        origin.job = undefined;
        if (job.scope && settlement !== ACK) this.#keepScope(job.offset, job.scope);
        if (this.#running.delete(id)) this.#supervisor.report(this.#id, id, settlement);
      });
    return true;
  }

  receive(event: WorkerEvent): void {
    switch (event.type) {
      case "ready":
        this.#isReady = true;
        this.#ready.resolve();
        break;
      case "draining":
        for (const job of this.#running.values()) job.noteDrain();
        break;
      case "abort":
        this.#onAbort(event);
        break;
      case "write_off":
        this.#running.get(event.id)?.abort(event.reason);
        this.#running.get(event.id)?.writeOff?.();
        this.#running.delete(event.id);
        this.#endSave(event.id, unanswered());
        break;
      case "saved":
        this.#endSave(event.id, event.error && new MillpondError(event.error.message, event.error.details));
        break;
      case "settled":
        this.#onSettled(event.id, event.outcome, event.death);
        break;
      case "log":
        this.#plan.runner.config[event.level === "error" ? "logError" : "warn"](event.message);
        break;
      case "death":
        this.#scopeOf(this.#recentScopes.get(event.offset)).runInAsyncScope(() =>
          this.#plan.runner.logDeath(event.message),
        );
        break;
      case "stopped":
        void this.#end(event.error ? new MillpondError(event.error.message, event.error.details) : this.#startupError);
    }
  }

  blame({ worker, id, uncaught }: Origin, reason: string): Culprit | undefined {
    const job = this.#running.get(id);
    if (!job) return undefined;
    const failed = `attempt ${job.attempt} of ${job.label} failed`;
    // The process ends before it learns the broker's verdict.
    const proviso = job.isRegistered ? " unless its task has an outage" : "";
    const fate = job.lastAttempt ? `, so it becomes a dead letter${proviso}` : "";
    this.#plan.runner.config.logError(`${job.topic}/${job.subscription}: ${failed}${fate}: ${reason}`, uncaught);
    return { worker, id, attempt: job.attempt, reason };
  }

  onFailure(error: Error): void {
    void this.#end(toMillpondError(error));
  }

  /** Tells the supervisor the queue's tasks, now and whenever there are more. */
  #followTasks(router: Router): void {
    let posted = router.roster;
    this.#post({ type: "tasks", roster: posted });
    // The tasks that one module adds go together.
    router.listeners.push(() => {
      void Promise.resolve().then(() => {
        if (posted !== router.roster) this.#post({ type: "tasks", roster: (posted = router.roster) });
      });
    });
  }

  /** The supervisor does not know who has had the event loop, so a timeout is decided here. */
  #onAbort({ id, reason, cancelled }: Extract<WorkerEvent, { type: "abort" }>): void {
    const job = this.#running.get(id);
    // The report of a job that has ended is on its way, and serves as the response.
    if (!job) return;
    if (reason === "timeout" && !job.checkAborted()) {
      this.#post({ type: "excused", id, remainingMs: job.remainingMs });
    } else {
      this.#post({ type: "aborted", id });
      job.abort(reason, { cancelled });
    }
  }

  #endSave(id: number, error: MillpondError | undefined): void {
    this.#saves.get(id)?.(error);
    this.#saves.delete(id);
  }

  #onSettled(id: number, outcome: Outcome, death: string | undefined): void {
    const job = this.#unsettled.get(id);
    if (!job) return;
    this.#unsettled.delete(id);
    const call = this.#scopeOf(job.scope).runInAsyncScope(() => this.#plan.runner.settled(job, outcome, death));
    this.#hookCalls.add(call);
    void call.then(() => this.#hookCalls.delete(call));
  }

  #scopeOf(own: JobScope | undefined): JobScope {
    return own ?? this.#scope;
  }

  #keepScope(offset: number, scope: JobScope): void {
    this.#recentScopes.delete(offset);
    const [oldest = offset] = this.#recentScopes.set(offset, scope).keys();
    if (this.#recentScopes.size > RECENT_SCOPES_MAX) this.#recentScopes.delete(oldest);
  }

  async #awaitHookCalls(): Promise<void> {
    const limit: PromiseWithResolvers<void> = Promise.withResolvers();
    const timer = setTimeout(limit.resolve, HOOKS_WAIT_MS);
    await Promise.race([Promise.all(this.#hookCalls), limit.promise]);
    clearTimeout(timer);
  }

  #post(command: WorkerCommand): void {
    this.#supervisor.post({ ...command, worker: this.#id });
  }

  async #end(cause: MillpondError | undefined): Promise<void> {
    this.#isStopping = true;
    this.#supervisor.detach(this.#id);
    for (const job of this.#running.values()) job.abort("lease_lost");
    for (const id of this.#saves.keys()) this.#endSave(id, unanswered());
    await this.#awaitHookCalls();
    const shutdownError = await this.#lifecycle.onDrained().then(() => undefined, toMillpondError);
    const isExcused = cause && !this.#isReady && cause.status !== undefined && this.#lifecycle.excuses(cause);
    const error = isExcused ? shutdownError : (cause ?? shutdownError);
    // An error must be one unhandled rejection if the application ignores it, and none if it awaits either promise.
    const isReportedByReady = !this.#isReady && this.#isReadyAwaited;
    (isReportedByReady ? this.#done : this.#ready).promise.catch(() => undefined);
    for (const outcome of [this.#ready, this.#done]) {
      if (error) outcome.reject(error);
      else outcome.resolve();
    }
    this.#ended.resolve();
  }
}

function unanswered(): MillpondError {
  return new MillpondError("the job has ended before the broker responded to its save", { class: "ambiguous" });
}

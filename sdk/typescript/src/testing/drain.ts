// Runs an application's handlers one job at a time, and moves a broker's manual clock from timer to timer.

import { clearTimeout, setTimeout } from "../clock.js";
import { ATTEMPT_TIMEOUT_MS, type Connection, type ErrorJson, errorOf } from "../connection.js";
import { Declared, Declarer } from "../declaration.js";
import { checkVersion, declareConsumed, holdsDeadLetters, subscriptionPath } from "../declare.js";
import { type Duration, toMs } from "../duration.js";
import { withinLimits } from "../unregistered.js";
import type { JobStore, RunningJob } from "../worker/job.js";
import {
  type Identity,
  type Outcome,
  type Settlement,
  settlementOfAbort,
  type TakenJson,
  type TakenMessageJson,
  type Terms,
} from "../worker/protocol.js";
import { Registration, type Served } from "../worker/registration.js";
import { Router } from "../worker/router.js";
import type { JobResult, Runner } from "../worker/runner.js";
import { ackAndPublish, save, type SettlementResult } from "../worker/settle.js";

export interface DrainOptions {
  /** The span of broker time to run through. Default: none, so only the messages that are ready run. */
  advance?: Duration;
  /** The number of jobs after which the drain fails, so that an endless chain cannot hang a test. Default: 10,000. */
  maxJobs?: number;
}

/** One run of a handler. */
export interface JobRun {
  topic: string;
  subscription: string;
  /** The name of the job's task, if it has one. */
  task?: string;
  offset: number;
  attempt: number;
  /** The decoded payload. Undefined if it could not be decoded. */
  data: unknown;
  /** `lost` means that the lease had ended, as after a purge. */
  outcome: Outcome;
  /** The text that the broker got with a nack or a reject. */
  reason: string | undefined;
  /** What the task returned, as JSON, if it is kept. */
  result?: unknown;
  /** The value that the handler threw. */
  error: unknown;
}

type Address = Pick<Served, "topic" | "subscription">;

type Verdict = Pick<JobRun, "outcome" | "reason"> & { death?: string | undefined };

interface TakeResponse {
  subscriptions: (TakenJson & { status?: number; error?: ErrorJson })[];
  unregistered?: boolean;
}

export const JOBS_MAX = 10_000;

/** `connection` is the application's, and `advance` moves the clock with the test broker's own rights. */
export async function drain(
  connection: Connection,
  identity: Identity,
  runners: ReadonlySet<Runner>,
  { advance: span = 0, maxJobs = JOBS_MAX }: DrainOptions,
  advance: (ms: number, untilReady: string[]) => Promise<number>,
): Promise<JobRun[]> {
  const runs: JobRun[] = [];
  const prepared = new Set<Runner>();
  const worker = new DrainWorker(connection, identity);
  try {
    for (let remainingMs = toMs("advance", span); ;) {
      const before = runs.length;
      // A handler may register another, so every round reads the set again.
      for (const runner of runners) {
        if (!prepared.has(runner)) await prepareNew(connection, runners, prepared);
        await worker.serve([...prepared].filter((one) => runners.has(one)));
        const run = await worker.runNext(runner);
        if (run && runs.push(run) > maxJobs) {
          throw new RangeError(`drain has run more than ${maxJobs} jobs; raise maxJobs if the handlers do not loop`);
        }
      }
      if (runs.length > before) continue;
      if (remainingMs === 0) return runs;
      const names = [...runners].map(({ config }) => `${config.topic.name}/${config.subscription.name}`);
      remainingMs = await advance(remainingMs, names);
      await worker.heartbeat();
    }
  } finally {
    await worker.serve([]);
  }
}

/** Declares all new subscriptions, because a message that one has finished may be gone before the next exists. */
async function prepareNew(connection: Connection, runners: ReadonlySet<Runner>, prepared: Set<Runner>): Promise<void> {
  await checkVersion(connection);
  const rank = (runner: Runner) => Number(holdsDeadLetters(runner.config.topic));
  const added = [...runners].filter((one) => !prepared.has(one)).sort((a, b) => rank(a) - rank(b));
  const problems: string[] = [];
  for (const runner of added) {
    await declareConsumed(connection, runner.config.topic, runner.config.subscription, (text) => problems.push(text));
    prepared.add(runner);
  }
  const declarer = new Declarer(connection, (text) => added[0]?.config.warn(text));
  declarer.replace(new Declared().json([...runners].map(({ config }) => config)));
  await declarer.send(ATTEMPT_TIMEOUT_MS, () => problems);
}

/** A worker with one slot. */
class DrainWorker {
  readonly #connection: Connection;
  readonly #consumer: string;
  readonly #registration: Registration;
  readonly #store: JobStore = {
    save: async (job, values) => {
      const path = subscriptionPath(job.topic, job.subscription);
      const { error, state } = await save(this.#connection, path, job.json.receipt, values);
      if (error?.class === "lease_lost") job.abort("lease_lost", { cancelled: state === "acked" || state === "dead" });
      return error;
    },
  };
  #queues: Served[] = [];

  constructor(connection: Connection, identity: Identity) {
    this.#connection = connection;
    this.#consumer = identity.consumer;
    this.#registration = new Registration(connection, identity);
  }

  /** Registers the tasks of these handlers, if they have changed. */
  async serve(runners: Runner[]): Promise<void> {
    const known = this.#queues;
    const queues = runners.flatMap(servedBy);
    if (queues.length === known.length && queues.every(({ roster }, index) => roster === known[index]?.roster)) return;
    this.#registration.replace((this.#queues = queues));
    await this.heartbeat();
  }

  async heartbeat(): Promise<void> {
    await this.#registration.round();
  }

  /** Takes, runs and settles one message, if one is ready. */
  async runNext(runner: Runner): Promise<JobRun | undefined> {
    const address = { topic: runner.config.topic.name, subscription: runner.config.subscription.name };
    const isRegistered = runner.config.route instanceof Router && this.#registration.covers(address);
    // The second take brings the jobs of missing tasks, which a test should see.
    const taken = (isRegistered && (await this.#takeAsRegistered(address))) || (await this.#take(address));
    const [message] = taken.messages;
    if (!message) return undefined;

    const terms = { timeoutMs: taken.processing_timeout_ms, isRegistered };
    const { job, error, settlement } = await runWithTimeout(runner, message, terms, this.#store);
    const { death, ...verdict } = await this.#settle(job, settlement, runner);
    await runner.settled(job, verdict.outcome, death);
    const task = job.task === undefined ? {} : { task: job.task };
    return {
      ...address,
      ...task,
      offset: job.offset,
      attempt: job.attempt,
      data: job.data,
      ...("result" in settlement && { result: settlement.result }),
      error,
      ...verdict,
    };
  }

  #take({ topic, subscription }: Address): Promise<TakenJson> {
    return this.#connection.json("POST", `${subscriptionPath(topic, subscription)}/take`, { consumer: this.#consumer });
  }

  async #takeAsRegistered(address: Address): Promise<TakenJson | undefined> {
    const body = { consumer: this.#consumer, registered_as: this.#registration.id, count: 1, subscriptions: [address] };
    const { subscriptions, unregistered } = await this.#connection.json<TakeResponse>("POST", "/v1/take", body);
    const [taken] = subscriptions;
    if (taken?.error) throw errorOf(taken.error, taken.status);
    if (unregistered) await this.heartbeat();
    return taken?.messages.length ? taken : undefined;
  }

  async #settle(job: RunningJob<unknown>, chosen: Settlement, { warn }: Runner): Promise<Verdict> {
    const connection = this.#connection;
    const { topic, subscription } = job;
    const { receipt } = job.json;
    const path = subscriptionPath(topic, subscription);
    const publishes = chosen.outcome === "ack" && chosen.outputs;
    const published = publishes
      ? await ackAndPublish(connection, path, receipt, chosen, (text) => warn(`${job.label}: ${text}`))
      : chosen;
    if (typeof published === "string") return { outcome: published === "acked" ? "ack" : "lost", reason: undefined };

    const settlement = withinLimits(published, job.afterFailure);
    const body = { consumer: this.#consumer, settlements: [{ topic, subscription, receipt, ...settlement }] };
    const [result] = (await connection.json<{ results: SettlementResult[] }>("POST", "/v1/settle", body)).results;
    const outcome = result?.settled ? (settlement.outcome as Outcome) : "lost";
    const reason = "reason" in settlement ? settlement.reason : undefined;
    const hasDied = job.isRegistered && job.lastAttempt && outcome === "nack" && result?.state === "dead";
    return hasDied ? { outcome: "reject", reason, death: reason } : { outcome, reason };
  }
}

/** Returns the queue of a handler that runs tasks, and nothing for any other. */
function servedBy({ config }: Runner): Served[] {
  if (!(config.route instanceof Router)) return [];
  const topic = config.topic.name;
  const subscription = config.subscription.name;
  const log: Served["log"] = (level, text) =>
    config[level === "error" ? "logError" : "warn"](`${topic}/${subscription}: ${text}`);
  return [{ topic, subscription, roster: config.route.roster, slots: 1, log }];
}

/** Applies the processing timeout in real time, because the broker's clock stands still while a handler runs. */
function runWithTimeout(
  runner: Runner,
  message: TakenMessageJson,
  terms: Terms,
  store: JobStore,
): Promise<JobResult & { job: RunningJob<unknown> }> {
  return new Promise((resolve) => {
    const job = runner.job(message, terms, () => timer.refresh());
    job.store = store;
    const timer = setTimeout(() => {
      job.abort("timeout");
      job.writeOff?.();
      resolve({ settlement: settlementOfAbort("timeout", job), error: job.signal.reason, job });
    }, job.timeoutMs);
    void runner.run(job).then((result) => {
      clearTimeout(timer);
      resolve({ ...result, job });
    });
  });
}

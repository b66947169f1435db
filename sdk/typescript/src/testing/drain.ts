// Runs an application's handlers one job at a time, and moves a broker's manual clock from timer to timer.

import { clearTimeout, setTimeout } from "../clock.js";
import { ATTEMPT_TIMEOUT_MS, type Connection } from "../connection.js";
import { Declared, Declarer } from "../declaration.js";
import { checkVersion, declareConsumed, holdsDeadLetters, subscriptionPath } from "../declare.js";
import { type Duration, toMs } from "../duration.js";
import type { RunningJob } from "../worker/job.js";
import {
  type Outcome,
  type Settlement,
  settlementOfAbort,
  type TakenJson,
  type TakenMessageJson,
  withinLimits,
} from "../worker/protocol.js";
import type { JobResult, Runner } from "../worker/runner.js";
import { ackAndPublish, settle } from "../worker/settle.js";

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

export const JOBS_MAX = 10_000;

/** `connection` is the application's, and `advance` moves the clock with the test broker's own rights. */
export async function drain(
  connection: Connection,
  runners: ReadonlySet<Runner>,
  { advance: span = 0, maxJobs = JOBS_MAX }: DrainOptions,
  advance: (ms: number, untilReady: string[]) => Promise<number>,
): Promise<JobRun[]> {
  const runs: JobRun[] = [];
  const prepared = new Set<Runner>();
  for (let remainingMs = toMs("advance", span); ;) {
    const before = runs.length;
    // A handler may register another, so every round reads the set again.
    for (const runner of runners) {
      if (!prepared.has(runner)) await prepareNew(connection, runners, prepared);
      const run = await runNext(connection, runner);
      if (run && runs.push(run) > maxJobs) {
        throw new RangeError(`drain has run more than ${maxJobs} jobs; raise maxJobs if the handlers do not loop`);
      }
    }
    if (runs.length > before) continue;
    if (remainingMs === 0) return runs;
    const names = [...runners].map(({ config }) => `${config.topic.name}/${config.subscription.name}`);
    remainingMs = await advance(remainingMs, names);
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

/** Takes, runs and settles one message, if one is ready. */
async function runNext(connection: Connection, runner: Runner): Promise<JobRun | undefined> {
  const { topic, subscription, consumer } = runner.config;
  const path = subscriptionPath(topic.name, subscription.name);
  const taken = await connection.json<TakenJson>("POST", `${path}/take`, { consumer });
  const [message] = taken.messages;
  if (!message) return undefined;

  const { receipt, offset, attempt } = message;
  const { job, error, settlement } = await runWithTimeout(runner, message, taken.processing_timeout_ms);
  const verdict = await settleJob(connection, path, receipt, settlement, job, runner);
  await runner.settled(job, verdict.outcome);
  const task = job.task === undefined ? {} : { task: job.task };
  return {
    topic: topic.name,
    subscription: subscription.name,
    ...task,
    offset,
    attempt,
    data: job.data,
    ...("result" in settlement && { result: settlement.result }),
    error,
    ...verdict,
  };
}

async function settleJob(
  connection: Connection,
  path: string,
  receipt: string,
  chosen: Settlement,
  { afterFailure }: RunningJob<unknown>,
  { warn }: Runner,
): Promise<Pick<JobRun, "outcome" | "reason">> {
  const publishes = chosen.outcome === "ack" && chosen.outputs;
  const result = publishes ? await ackAndPublish(connection, path, receipt, chosen, warn) : chosen;
  if (typeof result === "string") return { outcome: result === "acked" ? "ack" : "lost", reason: undefined };

  const settlement = withinLimits(result, afterFailure);
  // Only the workers' route takes the report of a missing handler.
  const unreported = settlement.outcome === "release" && { task: undefined, reason: undefined };
  const results = await settle(connection, path, [{ receipt, ...settlement, ...unreported }]);
  const outcome = results[0]?.settled ? (settlement.outcome as Outcome) : "lost";
  return { outcome, reason: "reason" in settlement ? settlement.reason : undefined };
}

/** Applies the processing timeout in real time, because the broker's clock stands still while a handler runs. */
function runWithTimeout(
  runner: Runner,
  message: TakenMessageJson,
  timeoutMs: number,
): Promise<JobResult & { job: RunningJob<unknown> }> {
  return new Promise((resolve) => {
    const job = runner.job(message, timeoutMs, () => timer.refresh());
    const timer = setTimeout(() => {
      job.abort("timeout");
      job.writeOff?.();
      resolve({ settlement: settlementOfAbort("timeout", job.timeoutMs), error: job.signal.reason, job });
    }, job.timeoutMs);
    void runner.run(job).then((result) => {
      clearTimeout(timer);
      resolve({ ...result, job });
    });
  });
}

// Runs the applications in the file `PLAN` with the TypeScript library. interpreter.py is its twin.
import { once } from "node:events";
import { openSync, readFileSync, writeSync } from "node:fs";
import { connect } from "node:net";

import { Millpond, Reject, Release } from "millpond";

/** @import { ActiveJob, Task } from "millpond" */
/** @typedef {{ id: string, sender?: string }} Data */
/**
 * @typedef {object} Run
 * @property {ActiveJob<Data>} job
 * @property {Record<string, Task<Data, string>>} tasks
 * @property {{ app: string, id: string, run: string }} labels
 * @property {{ name: string, round: number }} [loop]
 * @property {object[]} [transaction]
 * @property {Set<Promise<unknown>>} steps The running ones.
 * @property {boolean} [isInStep]
 * @property {boolean} [hasFailed]
 */

const plan = JSON.parse(readFileSync(process.env.PLAN ?? "", "utf8"));
const table = openSync(plan.table, "a");
const app = new Millpond({ sendTimeout: `${plan.send_timeout_ms}ms`, onStartup: () => write({ kind: "ready" }) });
let runs = 0;

class ServiceDown extends Error {}

/** Stands for a `return` from the step or the handler, in code that has seen the job's signal. */
class GaveUp extends Error {}

/** @param {object} row */
function write(row) {
  writeSync(table, `${JSON.stringify({ worker: plan.worker, ms: Date.now(), ...row })}\n`);
}

/** @param {Run} run @param {any[]} body */
async function handle(run, body) {
  const { job, labels, tasks } = run;
  write({ ...labels, kind: "start", task: job.task, job: job.id, attempt: job.attempt, sender: job.data.sender });
  try {
    if (job.parts) {
      const results = [];
      for await (const part of job.partResults({ state: "succeeded" })) results.push(await part.result(tasks.part));
      write({ ...labels, kind: "parts", results });
    }
    await runFunction(run, body);
  } catch (error) {
    write({ ...labels, kind: "end", outcome: "error", error: String(error) });
    throw error;
  }
  write({ ...labels, kind: "end", outcome: "ok", error: null });
  return labels.id;
}

/** @param {Run} run @param {any[]} body */
async function runFunction(run, body) {
  try {
    await runBlock(run, body);
  } catch (error) {
    if (!(error instanceof GaveUp)) throw error;
  }
  return run.labels.run;
}

/** @param {Run} run @param {any[]} body */
async function runBlock(run, body) {
  for (const op of body) await operations[op.op](run, op, run.loop ? `${op.name}-${run.loop.round}` : op.name);
}

/** @type {Record<string, (run: Run, op: any, name: string) => unknown>} */
const operations = {
  effect({ labels, transaction }, _, name) {
    const row = { ...labels, kind: "effect", name };
    if (transaction) transaction.push(row);
    else write(row);
  },

  async call({ job, labels }, op, name) {
    const connection = connect(plan.service);
    connection.write(`${JSON.stringify({ ...labels, name })}\n`);
    const [data] = await once(connection, "data", op.on_signal === "ignore" ? {} : { signal: job.signal })
      .catch((error) => Promise.reject(op.on_signal === "return" && job.signal.aborted ? new GaveUp() : error))
      .finally(() => connection.destroy());
    const reply = String(data).trim();
    if (reply === "error") throw new Error("scripted");
    if (reply === "reject") throw new Reject("scripted");
    if (reply === "down") throw new ServiceDown("scripted");
    if (reply === "later") throw new Release({ after: "1s" });
  },

  block: (_, op) => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, op.ms),

  async step(run, op, name) {
    const step = run.job.step(name, () => runFunction({ ...run, isInStep: true }, op.body));
    run.steps.add(step);
    const value = await step.finally(() => run.steps.delete(step));
    write({ ...run.labels, kind: "step", name, value });
  },

  parallel: (run, op) => Promise.all(op.body.map((/** @type {any} */ branch) => runBlock(run, [branch]))),

  async loop(run, op, name) {
    for (let round = Number(run.job.saved(name) ?? 0); round < op.count; round++) {
      await runBlock({ ...run, loop: { name, round } }, op.body);
    }
  },

  save: ({ job, loop }) => loop && job.save(loop.name, loop.round + 1),

  async transaction(run, op) {
    /** @type {object[]} */
    const transaction = [];
    await runBlock({ ...run, transaction }, op.body);
    transaction.forEach(write);
  },

  async try(run, op) {
    try {
      await runBlock(run, op.body);
    } catch (error) {
      const row = { ...run.labels, kind: "compensated", is_signalled: run.job.signal.aborted, error: String(error) };
      if (error instanceof GaveUp) throw error;
      write(row);
      await runBlock({ ...run, hasFailed: true }, op.on_error).catch(() => undefined);
      throw error;
    }
  },

  if: (run, op) => runBlock(run, run.labels.id.endsWith(op.suffix) ? op.body : []),

  async send({ job, labels, tasks, steps, isInStep, hasFailed }, op, name) {
    // A running step keeps what is sent beside it, so the manual says to wait if a retry may not repeat the call.
    if (!isInStep && (op.varies || hasFailed)) while (steps.size > 0) await Promise.allSettled(steps);
    const id = `${labels.id}/${name}`;
    const after = Array.from({ length: op.parts ?? 0 }, (_, number) => tasks.part.message({ id: `${id}/${number}` }));
    const timing = op.varies === "time" ? { at: new Date(Date.now() + op.delay_ms) } : { delay: `${op.delay_ms}ms` };
    const options = {
      ...(op.delay_ms !== null && timing),
      ...(op.parts !== null && { after, partial: op.partial }),
    };
    const data = op.varies === "data" ? { id, sender: labels.run } : { id };
    if (op.how === "ack") return job.sendOnAck(tasks[op.task], data, options);
    if (op.how === "join") return job.sendOnAck(tasks[op.task], { id }, { ...options, join: true, partKey: id });
    try {
      await tasks[op.task].send({ id }, { ...options, idempotencyKey: id });
    } catch (error) {
      throw new Error(`send failed: ${error}`, { cause: error });
    }
  },
};

for (const spec of plan.apps) {
  const queue = app.queue(spec.queue, {
    concurrency: spec.concurrency,
    drainTimeout: `${plan.drain_timeout_ms}ms`,
    lease: `${plan.lease_ms}ms`,
    ...(spec.order_by_key && { order: "key" }),
    ...(spec.max_in_flight_per_key && { maxInFlightPerKey: spec.max_in_flight_per_key }),
  });
  /** @type {Run["tasks"]} */
  const tasks = {};
  for (const [name, task] of Object.entries(spec.tasks)) {
    tasks[name] = queue.task(name, {
      maxAttempts: task.max_attempts,
      backoffInitial: `${task.backoff_ms}ms`,
      backoffMax: `${task.backoff_ms}ms`,
      outageFor: ServiceDown,
      outageMax: `${task.outage_max_ms}ms`,
      maxInFlight: task.max_in_flight ?? undefined,
      processingTimeout: task.timeout_ms ? `${task.timeout_ms}ms` : undefined,
    });
    if (!task.is_deployed) continue;
    tasks[name].work((job) => {
      const labels = { app: spec.queue, id: job.data.id, run: `${plan.worker}-${runs++}` };
      return handle({ job, tasks, labels, steps: new Set() }, task.body);
    });
  }
  if (spec.on_dead) {
    queue.onDead((dead) =>
      write({ kind: "on_dead", app: spec.queue, id: JSON.parse(Buffer.from(dead.payload).toString()).id }),
    );
  }
}

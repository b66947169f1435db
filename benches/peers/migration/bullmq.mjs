// The rows of the table for BullMQ. Each is run on both systems, which must show what the row says.
import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { DelayedError, Queue, QueueEvents, UnrecoverableError, Worker } from "bullmq";
import { Millpond, Reject, Release } from "millpond";

const connection = { host: "127.0.0.1", port: Number(new URL(process.env.REDIS_URL).port) };
/** The time after which something that has not happened counts as not happening. */
const QUIET_MS = 1000;
const fail = () => Promise.reject(new Error("declined"));
const block = (ms) => void Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);
const numbered = (count) => Array.from({ length: count }, (_, n) => ({ n }));
const bulk = (count, opts) => numbered(count).map((data) => ({ name: "job", data, opts }));

async function until(condition) {
  for (const end = Date.now() + 30_000; !(await condition()); await sleep(20)) {
    assert.ok(Date.now() < end, `timed out: ${condition}`);
  }
}

async function collect(items) {
  const all = [];
  for await (const item of items) all.push(item);
  return all;
}

/** Notes the start of each job, and can hold jobs until `open`. */
class Runs {
  all = [];
  #gate = new Promise((open) => (this.open = open));
  note = ({ data }) => void this.all.push({ n: data.n, at: Date.now() });
  hold = (job) => this.note(job) ?? this.#gate;
  fail = (job) => this.note(job) ?? fail();
  reach = (count) => until(() => this.all.length >= count);

  /** Returns the data of all runs, once there are `count` and no more follow. */
  async settle(count) {
    await this.reach(count);
    await sleep(QUIET_MS);
    return this.all.map(({ n }) => n);
  }

  /** Returns the shortest time between two runs of a job. */
  async shortestWait(count) {
    await this.reach(count);
    const waits = this.all.map(({ n, at }) => at - this.all.find((first) => first.n === n).at);
    return Math.min(...waits.filter(Boolean));
  }
}

let queues = 0;

/** Tests rows. Each side returns what it has seen: `both`, or else its item of `differ`. */
function rows(names, { both, differ = [both, both], bullmq, millpond }) {
  const name = `queue-${queues++}`;
  test(`BullMQ: ${names.join(" | ")}`, { timeout: 90_000 }, async (t) => {
    const [queue, app] = [new Queue(name, { connection }), new Millpond({ logger: { warn() {} } })];
    const [opened, runs] = [
      [queue, app],
      [new Runs(), new Runs()],
    ];
    const keep = (closable) => opened.unshift(closable) && closable;
    t.after(async () => {
      for (const one of runs) one.open();
      for (const closable of opened) await closable.close();
    });
    const work = (handler, options) => keep(new Worker(name, handler, { connection, ...options }));
    const add = (n, options) => queue.add("job", { n }, options);
    const declare = (settings, options) => app.queue(name, options).task("job", settings);
    const seen = [
      await bullmq({ queue, add, work, keep, runs: runs[0] }),
      await millpond({ queue: app.queue(name), task: declare(), declare, keep, runs: runs[1] }),
    ];
    assert.deepEqual(seen, differ);
  });
}

rows(
  [
    "new Queue(name, { connection })",
    "queue.add(jobName, data), addBulk",
    "new Worker(name, handler)",
    "concurrency, 1 by default",
  ],
  {
    differ: [1, 16],
    async bullmq({ queue, work, runs }) {
      await queue.addBulk(bulk(20));
      work(runs.hold);
      return (await runs.settle(1)).length;
    },
    async millpond({ task, runs }) {
      await task.sendMany(numbered(20));
      task.work(runs.hold);
      return (await runs.settle(16)).length;
    },
  },
);

rows(["concurrency: 16"], {
  differ: [16, 14],
  async bullmq({ queue, work, runs }) {
    await queue.addBulk(bulk(20));
    work(runs.hold, { concurrency: 16 });
    return (await runs.settle(16)).length;
  },
  async millpond({ queue, task, declare, runs }) {
    await task.sendMany(numbered(20));
    declare({}, { concurrency: 16 }).work(runs.hold);
    queue.task("other").work(runs.hold);
    return (await runs.settle(14)).length;
  },
});

rows(["attempts, 1 by default"], {
  differ: [1, 16],
  async bullmq({ add, work, runs }) {
    await add(1);
    work(runs.fail);
    return (await runs.settle(1)).length;
  },
  async millpond({ task, declare, runs }) {
    await task.send({});
    declare({}, { backoff: 10 }).work(runs.fail);
    return (await runs.settle(16)).length;
  },
});

for (const jitter of [undefined, "none"]) {
  rows(["backoff", `a retry comes early with the jitter ${jitter}`], {
    differ: [false, jitter === undefined],
    async bullmq({ queue, work, runs }) {
      await queue.addBulk(bulk(20, { attempts: 2, backoff: { type: "exponential", delay: 2000 } }));
      work(runs.fail);
      return (await runs.shortestWait(40)) < 1990;
    },
    async millpond({ task, declare, runs }) {
      await task.sendMany(numbered(20));
      declare({ maxAttempts: 2, backoffInitial: 2000 }, { jitter }).work(runs.fail);
      return (await runs.shortestWait(40)) < 1990;
    },
  });
}

rows(["job.name", "job.attemptsMade", "UnrecoverableError", "job.moveToDelayed and DelayedError"], {
  both: ["job 0", "job 1", "job 1"],
  async bullmq({ add, work }) {
    const [seen, sent] = [[], await add(1, { attempts: 9 })];
    work(async (job, token) => {
      if (seen.push(`${job.name} ${job.attemptsMade}`) === 2) await job.moveToDelayed(Date.now() + 100, token);
      throw [new Error(), new DelayedError(), new UnrecoverableError()][seen.length - 1];
    });
    await until(() => sent.isFailed());
    return seen;
  },
  async millpond({ task }) {
    const [seen, sent] = [[], await task.send({})];
    task.work((job) => {
      throw [new Error(), new Release({ after: 100 }), new Reject("no")][
        seen.push(`${job.task} ${job.attempt - 1}`) - 1
      ];
    });
    await sent.wait("30s");
    return seen;
  },
});

rows(["delay", "job.promote, job.changeDelay"], {
  both: [[], [1, 2]],
  async bullmq({ add, work, runs }) {
    const [first, second] = [await add(1, { delay: 60_000 }), await add(2, { delay: 60_000 })];
    work(runs.note);
    const before = await runs.settle(0);
    await first.promote();
    await second.changeDelay(300);
    return [before, await runs.settle(2)];
  },
  async millpond({ task, runs }) {
    const [first, second] = await task.sendMany([{ n: 1 }, { n: 2 }], { delay: 60_000 });
    await task.work(runs.note).ready;
    const before = await runs.settle(0);
    await first.runNow();
    await second.reschedule({ delay: 300 });
    return [before, await runs.settle(2)];
  },
});

rows(["priority: jobs without one first, then lower first"], {
  differ: [
    [undefined, 1, 9],
    [9, undefined, 1],
  ],
  async bullmq({ add, work, runs }) {
    for (const priority of [1, 9, undefined]) await add(priority, { priority });
    work(runs.note);
    return runs.settle(3);
  },
  async millpond({ task, declare, runs }) {
    for (const priority of [1, 9, undefined]) await task.send({ n: priority }, { priority });
    declare({}, { priorities: true, concurrency: 1 }).work(runs.note);
    return runs.settle(3);
  },
});

// Job 2 repeats job 1 at once, job 3 under another name, and job 4 after the window, while job 1 still waits.
rows(["jobId, which drops repeats while the job is stored"], {
  differ: [[1], [1, 3, 4]],
  async bullmq({ queue, add, work, runs }) {
    for (const n of [1, 2]) await add(n, { jobId: "a" });
    await queue.add("other", { n: 3 }, { jobId: "a" });
    await sleep(3000);
    await add(4, { jobId: "a" });
    work(runs.note);
    assert.equal((await queue.getJob("a")).id, "a");
    return runs.settle(1);
  },
  async millpond({ queue, declare, runs }) {
    const [task, other] = [declare({}, { concurrency: 1, topic: { idempotencyWindow: "2s" } }), queue.task("other")];
    for (const n of [1, 2]) await task.send({ n }, { idempotencyKey: "a" });
    await other.send({ n: 3 }, { idempotencyKey: "a" });
    await sleep(3000);
    const { id } = await task.send({ n: 4 }, { idempotencyKey: "a" });
    for (const one of [task, other]) one.work(runs.note);
    assert.equal((await task.handle({ idempotencyKey: "a" }).status()).id, id);
    return runs.settle(3);
  },
});

for (const unique of [false, true]) {
  rows(["job.remove, and the same jobId again", `unique: ${unique}`], {
    differ: [[2], unique ? [2] : []],
    async bullmq({ add, work, runs }) {
      await (await add(1, { jobId: "a" })).remove();
      await add(2, { jobId: "a" });
      work(runs.note);
      return runs.settle(1);
    },
    async millpond({ task, runs }) {
      await (await task.send({ n: 1 }, { idempotencyKey: "a", unique })).cancel();
      await task.send({ n: 2 }, { idempotencyKey: "a", unique });
      await task.work(runs.note).ready;
      return runs.settle(Number(unique));
    },
  });
}

/** Sends jobs 1 and 2 before there is a worker, 3 and 4 during the first run, and 5 when all is done. */
function repeats(name, options, ours, expected) {
  const scenario = async (send, start, runs) => {
    for (const n of [1, 2]) await send(n);
    start(runs.hold);
    await runs.reach(1);
    for (const n of [3, 4]) await send(n);
    runs.open();
    await sleep(2 * QUIET_MS);
    await send(5);
    await sleep(QUIET_MS);
    return runs.settle(1);
  };
  rows([name, JSON.stringify(ours)], {
    ...expected,
    bullmq: ({ add, work, runs }) => scenario((n) => add(n, options), work, runs),
    millpond: ({ task, runs }) => scenario((n) => task.send({ n }, ours), task.work.bind(task), runs),
  });
}

const UNIQUE = { idempotencyKey: "a", unique: true };
repeats("jobId with removeOnComplete and removeOnFail", { jobId: "a", removeOnComplete: true }, UNIQUE, {
  both: [1, 5],
});
repeats("deduplication: { id }", { deduplication: { id: "a" } }, UNIQUE, { both: [1, 5] });
repeats("the same with ttl", { deduplication: { id: "a", ttl: 3_600_000 } }, { idempotencyKey: "a" }, { both: [1] });
const DEBOUNCE = { delay: 700, deduplication: { id: "a", ttl: 700, extend: true, replace: true } };
repeats("the same with extend and replace", DEBOUNCE, { coalesceKey: "a", debounce: 700 }, { both: [2, 4, 5] });
const KEEP_LAST = { deduplication: { id: "a", keepLastIfActive: true } };
repeats(
  "the same with keepLastIfActive",
  KEEP_LAST,
  { coalesceKey: "a" },
  {
    differ: [
      [1, 4, 5],
      [1, 3, 5],
    ],
  },
);

rows(["limiter"], {
  differ: [5, 1],
  async bullmq({ queue, work, runs }) {
    await queue.addBulk(bulk(9));
    work(runs.note, { limiter: { max: 5, duration: 60_000 } });
    return (await runs.settle(5)).length;
  },
  async millpond({ task, declare, runs }) {
    await task.sendMany(numbered(9));
    declare({ rate: "5/min" }).work(runs.note);
    return (await runs.settle(1)).length;
  },
});

rows(["setGlobalConcurrency", "getJobCounts", "getJobs"], {
  both: [[0, 1], 2, 3, [2, 3, 4]],
  async bullmq({ queue, work, runs }) {
    await queue.setGlobalConcurrency(2);
    await queue.addBulk(bulk(5));
    work(runs.hold, { concurrency: 9 });
    const [ran, { active, waiting }] = [await runs.settle(2), await queue.getJobCounts()];
    return [ran, active, waiting, (await queue.getJobs("waiting", 0, -1, true)).map(({ data }) => data.n)];
  },
  async millpond({ queue, task, declare, runs }) {
    await task.sendMany(numbered(5));
    declare({}, { maxInFlight: 2 }).work(runs.hold);
    const [ran, { running, ready }] = [await runs.settle(2), await queue.counts()];
    return [ran, running, ready, (await collect(queue.jobs({ state: "ready" }))).map(({ data }) => data.n)];
  },
});

rows(["lockDuration, stalled jobs"], {
  differ: [2, 1],
  async bullmq({ add, work, runs }) {
    await add(1);
    const handler = (job) => runs.note(job) ?? (runs.all.length === 1 && block(4000));
    work(handler, { lockDuration: 2000, stalledInterval: 500 }).on("error", () => {});
    return (await runs.settle(2)).length;
  },
  async millpond({ task, declare, runs }) {
    await task.send({});
    declare({}, { lease: 2000 }).work((job) => runs.note(job) ?? block(4000));
    return (await runs.settle(1)).length;
  },
});

rows(["upsertJobScheduler", "getJobSchedulers, removeJobScheduler"], {
  differ: [
    [[1], 2, ["a"], []],
    [[], 2, ["a"], []],
  ],
  async bullmq({ queue, work, runs }) {
    const names = async () => (await queue.getJobSchedulers()).map(({ key }) => key);
    work(runs.note);
    await queue.upsertJobScheduler("a", { every: 86_400_000 }, { data: { n: 1 } });
    const atOnce = await runs.settle(1);
    await queue.upsertJobScheduler("a", { every: 1000 }, { data: { n: 2 } });
    return [atOnce, (await runs.settle(3)).at(-1), await names(), await queue.removeJobScheduler("a").then(names)];
  },
  async millpond({ queue, task, keep, runs }) {
    const web = keep(new Millpond()).queue(queue.name).task("job");
    const names = async () => (await collect(web.schedules())).map(({ name }) => name);
    await task.work(runs.note).ready;
    await web.setSchedule("a", { every: 86_400_000, data: { n: 1 } });
    const atOnce = await runs.settle(0);
    await web.setSchedule("a", { every: 1000, data: { n: 2 } });
    return [atOnce, (await runs.settle(2)).at(-1), await names(), await web.removeSchedule("a").then(names)];
  },
});

for (const overlap of [undefined, "skip"]) {
  rows(["a scheduler has one waiting job at most", `overlap: ${overlap}`], {
    differ: [true, overlap === "skip"],
    async bullmq({ queue }) {
      await queue.upsertJobScheduler("a", { every: 1000 });
      await sleep(3500);
      return (await queue.count()) === 1;
    },
    async millpond({ queue, task }) {
      await task.setSchedule("a", { every: 1000, overlap });
      await sleep(3500);
      await task.removeSchedule("a");
      return (await queue.counts()).unfinished === 1;
    },
  });
}

rows(["a scheduler's pattern, in the local zone"], {
  differ: [3, 12],
  async bullmq({ queue }) {
    process.env.TZ = "Asia/Tokyo";
    await queue.upsertJobScheduler("a", { pattern: "0 12 * * *" });
    return new Date((await queue.getJobScheduler("a")).next).getUTCHours();
  },
  millpond: async ({ task }) => (await task.setSchedule("a", { cron: "0 12 * * *" })).nextAt.getUTCHours(),
});

// The job has two attempts, and is retried twice.
rows(["getFailed, retryJobs, job.retry", "queue.clean"], {
  differ: [
    [4, 1],
    [6, 1],
  ],
  async bullmq({ queue, add, work, runs }) {
    const [job, death] = [await add(1, { attempts: 2 }), () => until(async () => (await queue.getFailed()).length)];
    work(runs.fail);
    for (const retry of [() => queue.retryJobs(), () => job.retry()]) await death().then(retry);
    return [(await runs.settle(4)).length, (await queue.clean(0, 0, "failed")).length];
  },
  async millpond({ queue, task, runs }) {
    const job = await task.send({}, { maxAttempts: 2, backoffInitial: 10 });
    const death = () => until(async () => (await collect(task.jobs({ state: "dead" }))).length);
    await task.work(runs.fail).ready;
    for (const retry of [() => task.redrive(), () => job.retry()]) await death().then(retry);
    return [(await runs.settle(6)).length, await queue.removeJobs({ state: "dead" })];
  },
});

rows(["removeOnComplete"], {
  differ: ["unknown", "forgotten"],
  async bullmq({ add, work }) {
    const job = await add(1, { removeOnComplete: true });
    await once(
      work(() => {}),
      "completed",
    );
    return job.getState();
  },
  async millpond({ declare }) {
    const task = declare({}, { topic: { history: 0 } });
    const [job, worker] = [await task.send({}), task.work(() => {})];
    await until(() => worker.stats.acked);
    return (await job.status()).state;
  },
});

rows(["worker.close(), which waits for ever"], {
  differ: ["active", "ready"],
  async bullmq({ add, work, runs }) {
    const [job, worker] = [await add(1), work(runs.hold)];
    await runs.reach(1);
    assert.equal(await Promise.race([worker.close(), sleep(27_000, "open")]), "open");
    return job.getState();
  },
  async millpond({ task, runs }) {
    const [job, worker] = [await task.send({}), task.work(runs.hold)];
    await runs.reach(1);
    assert.equal(await Promise.race([worker.stop(), sleep(24_000, "open")]), "open");
    await worker.done;
    return (await job.status()).state;
  },
});

rows(['worker.on("completed") and "failed"'], {
  differ: [
    ["failed", "completed"],
    ["nack", "ack"],
  ],
  async bullmq({ add, work }) {
    const [seen, worker] = [[], work((job) => job.attemptsMade || fail())];
    for (const event of ["completed", "failed"]) worker.on(event, () => seen.push(event));
    await add(1, { attempts: 2 });
    return until(() => seen.length === 2).then(() => seen);
  },
  async millpond({ queue, keep }) {
    const seen = [];
    const app = keep(new Millpond({ logger: { warn() {} }, onSettled: (_, outcome) => seen.push(outcome) }));
    const task = app.queue(queue.name).task("job");
    task.work((job) => job.attempt - 1 || fail());
    await task.send({});
    return until(() => seen.length === 2).then(() => seen);
  },
});

rows(["queue.getJob(id), getState, waitUntilFinished", "job.updateProgress"], {
  differ: [
    [7, 50],
    [7, undefined],
  ],
  async bullmq({ queue, add, work, keep, runs }) {
    const [job, events] = [await add(1), keep(new QueueEvents(queue.name, { connection }))];
    const progress = async () => (await queue.getJob(job.id)).progress;
    await events.waitUntilReady();
    work((running) => running.updateProgress(50).then(() => runs.hold(running)));
    await until(progress).then(() => runs.open(7));
    return [await job.waitUntilFinished(events), await progress()];
  },
  async millpond({ task, runs }) {
    const job = task.handle((await task.send({})).id);
    const progress = async () => (await job.status()).progress;
    task.work((running) => running.progress(50) ?? runs.hold(running));
    await until(progress).then(() => runs.open(7));
    return [await job.result("30s"), await progress()];
  },
});

rows(["worker.cancelJob"], {
  differ: [[1, 1], [1]],
  async bullmq({ add, work, runs }) {
    const { id } = await add(1, { attempts: 2 });
    const worker = work((job, _, signal) => runs.note(job) ?? (job.attemptsMade || once(signal, "abort").then(fail)));
    await runs.reach(1);
    worker.cancelJob(id);
    return runs.settle(2);
  },
  async millpond({ task, runs }) {
    const sent = await task.send({ n: 1 }, { backoffInitial: 10 });
    const worker = task.work((job) => runs.note(job) ?? once(job.signal, "abort").then(fail));
    await runs.reach(1);
    await sent.cancel({ running: true });
    await until(() => worker.stats.lost);
    return runs.settle(1);
  },
});

async function pausing(queue, start, runs) {
  await queue.pause();
  await start();
  const paused = [await runs.settle(0), await queue.isPaused()];
  await queue.resume();
  return [...paused, await runs.settle(1)];
}

rows(["queue.pause, resume, isPaused"], {
  both: [[], true, [1]],
  bullmq: ({ queue, add, work, runs }) => pausing(queue, () => work(runs.note) && add(1), runs),
  millpond: ({ queue, task, runs }) => pausing(queue, () => task.work(runs.note) && task.send({ n: 1 }), runs),
});

// Listing, changing and scheduling jobs from code. `test_sdk_manage.py` has the same for Python.
import assert from "node:assert/strict";
import { getEventListeners } from "node:events";
import { test } from "node:test";

import { Millpond } from "millpond";
import { record, startBroker } from "millpond/testing";
import { z } from "zod";

import { collect, setUp, until } from "./support.js";

const schema = z.object({ n: z.number() });

/** @type {(jobs: AsyncIterable<import("millpond").JobRecord<any>>) => Promise<number[]>} */
const numbers = async (jobs) => (await collect(jobs)).map(({ data }) => data.n);

/**
 * Declares a task whose jobs fail if their number is negative.
 * @param {Millpond} app
 * @param {string} name
 */
function doubling(app, name, settings = {}) {
  const task = app.task(name, { schema, maxAttempts: 1, ...settings });
  task.work(({ data }) => (data.n < 0 ? new Error(`bad ${data.n}`) : 2 * data.n));
  return task;
}

test("listings, counts and handles agree on every state", async (t) => {
  const { app, broker } = await setUp(t);
  const [a, b, queue] = [doubling(app, 'a, "é"'), doubling(app, "b", { maxAttempts: 2 }), app.queue("tasks")];
  assert.deepEqual([await numbers(queue.jobs()), await queue.countJobs()], [[], 0]);
  const done = await a.send({ n: 1 }, { key: "k", idempotencyKey: "i", headers: { tenant: "x" } });
  await a.send({ n: 2 }, { delay: "1h" });
  assert.deepEqual([await numbers(a.jobs({ state: "delayed" })), await a.countJobs()], [[2], 2]);
  await (await b.send({ n: 3 })).cancel();
  assert.equal(await a.countJobs({ state: "ready" }), 1);
  await a.send({ n: -4 });
  await b.send({ n: -5 });
  await broker.drain(app);
  await (await b.send({ n: 6 })).reschedule({ delay: "1h" });
  await a.sendMany([{ n: 7 }, { n: 8 }]);
  await app.request("POST", "/v1/topics/tasks/subscriptions/run/take", {});
  for (const n of [9, 10]) await b.send({ n }, { coalesceKey: "c", debounce: "1m" });

  const all = await collect(queue.jobs());
  const expected = {
    succeeded: [1],
    delayed: [2, 6, 10],
    cancelled: [3],
    dead: [-4],
    retrying: [-5],
    running: [7],
    ready: [8],
    removed: [9],
  };
  for (const state of /** @type {(keyof typeof expected)[]} */ (Object.keys(expected))) {
    assert.deepEqual(await numbers(queue.jobs({ state, task: [a.name, "b"] })), expected[state], state);
    assert.equal(await queue.countJobs({ state }), expected[state].length, state);
    for await (const job of queue.jobs({ state })) {
      assert.deepEqual(
        job,
        all.find(({ id }) => id === job.id),
      );
      if (state !== "removed") assert.deepEqual(job, await queue.handle(job.id).record());
    }
  }
  const job = await done.record();
  assert.equal(job?.idempotencyKey, "i");
  assert.deepEqual(
    [job?.id, job?.task, job?.result, job?.key, job?.headers],
    [done.id, a.name, 2, "k", { tenant: "x" }],
  );
  assert.deepEqual(await numbers(a.jobs({ skip: 1, limit: 3 })), [7, -4, 2]);
  assert.deepEqual(await numbers(queue.jobs({ state: ["dead", "delayed"], skip: 2 })), [6, 10]);
  assert.deepEqual(
    [await b.countJobs(), await b.countJobs({ limit: 2 }), await queue.countJobs({ task: [] })],
    [5, 2, 0],
  );
  assert.equal((await queue.countsByTask()).get(a.name)?.unfinished, 3);
  await app.task("b").send({ old: true });
  const [unfit] = await collect(b.jobs({ limit: 1 }));
  assert.deepEqual([unfit?.data, unfit?.payload], [undefined, '{"old":true}']);
});

test("a record tells a lost result from none", async (t) => {
  const { app, broker } = await setUp(t);
  const task = app.task("a", { schema });
  task.work(({ data }) => "x".repeat(data.n) || undefined);
  const [none, lost] = [await task.send({ n: 0 }), await task.send({ n: 70_000 })];
  await broker.drain(app);
  assert.equal((await none.record())?.resultError, undefined);
  assert.match((await lost.record())?.resultError ?? "", /bytes/);
});

test("a listing goes on over pages and large results", async (t) => {
  const { app, broker } = await setUp(t);
  const [task, all] = [app.task("a"), Array.from({ length: 230 }, (_, n) => n)];
  task.work(() => "x".repeat(60_000));
  await task.sendMany(
    all.map((n) => ({ n })),
    (_, n) => (n < 25 ? {} : { delay: "1h" }),
  );
  await broker.drain(app);
  assert.deepEqual(await numbers(task.jobs({ state: "delayed" })), all.slice(25));
  assert.deepEqual(await numbers(task.jobs()), all.reverse());
});

for (const kind of ["broker", "recorder"]) {
  /** @param {import("node:test").TestContext} t */
  const start = async (t) => {
    const { broker, app: admin } = await setUp(t);
    const made = await admin.request("PUT", "/v1/tokens/own", { allow: ["admin:tasks"] });
    const { token } = /** @type {{ token: string }} */ (made);
    assert.ok(token);
    const app = broker.app({ token, logger: { warn: () => undefined } });
    const recorder = kind === "recorder" ? record(app, { throwErrors: false }) : undefined;
    return { app, queue: app.queue("tasks"), run: () => recorder?.run() ?? broker.drain(app) };
  };

  test(`a handle moves, retries and removes its job on a ${kind}`, async (t) => {
    const { app, queue, run } = await start(t);
    const a = doubling(app, "a");
    const [good, bad] = [await a.send({ n: 1 }), await a.send({ n: -1 })];
    assert.equal(await good.reschedule({ at: new Date(Date.now() + 60_000) }), true);
    assert.deepEqual(await numbers(a.jobs({ state: "delayed" })), [1]);
    assert.deepEqual([await good.retry(), await good.runNow(), await good.runNow()], [false, true, true]);
    await run();
    assert.deepEqual([await good.retry(), await good.runNow()], [false, false]);
    assert.deepEqual(
      [await good.retry({ succeeded: true }), await bad.retry(), await bad.retry()],
      [true, true, false],
    );
    assert.equal(await a.countJobs({ state: "ready" }), 2);
    await run();
    assert.deepEqual(
      [(await bad.record())?.state, await bad.remove(), await numbers(queue.jobs())],
      ["dead", true, [1]],
    );
    await assert.rejects(a.handle("none").retry(), { kind: "unknown" });
  });

  test(`a handle removes only its own job, however that has finished, on a ${kind}`, async (t) => {
    const { app, run } = await start(t);
    const a = doubling(app, "a");
    const [first, succeeded] = await a.sendMany([{ n: 1 }, { n: 2 }, { n: 3 }]);
    await run();
    const [cancelled, waiting] = await a.sendMany([{ n: 4 }, { n: 5 }], { delay: "1h" });
    await cancelled.cancel();
    assert.deepEqual([await succeeded.remove(), await cancelled.remove(), await waiting.remove()], [true, true, false]);
    assert.deepEqual([await succeeded.record(), await numbers(a.jobs())], [undefined, [5, 3, 1]]);
    assert.equal(await first.result(0), 2);
  });

  test(`a change refuses a condition that narrows nothing on a ${kind}`, async (t) => {
    const { app, queue, run } = await start(t);
    const a = doubling(app, "a");
    await a.send({ n: -1 });
    await run();
    await a.send({ n: 1 }, { delay: "1h" });
    /** @type {[(conditions: any) => Promise<unknown>, object][]} */
    const calls = [
      [(one) => queue.cancelJobs(one), { task: undefined, state: undefined }],
      [(one) => queue.removeJobs({ state: "dead", ...one }), { task: undefined, finishedBefore: undefined }],
      [(one) => queue.pause(/** @type {never} */ (one)), { task: undefined }],
      [(one) => a.redrive(one), { offsets: undefined, errorContains: "", search: "", filter: [] }],
      [(one) => app.topic("orders").redrive("billing", one), { offsets: undefined, reason: null }],
    ];
    for (const [call, conditions] of calls) {
      for (const [name, value] of Object.entries(conditions))
        await assert.rejects(call({ [name]: value }), { name: "TypeError", message: /leave it out/ });
    }
    assert.equal(await queue.countJobs({ task: undefined, state: undefined }), 2);
    assert.deepEqual([await queue.cancelJobs({ limit: undefined }), await queue.removeJobs({ state: "dead" })], [1, 1]);
  });

  test(`only the selected dead jobs are removed on a ${kind}`, async (t) => {
    const { app, queue, run } = await start(t);
    for (const name of ["a", "b"]) await doubling(app, name).sendMany([{ n: -1 }, { n: -2 }]);
    await run();
    const state = "dead";
    for (const wrong of [
      { tasks: "a" },
      { task: null },
      { limit: NaN },
      { finishedBefore: 5 },
      { finishedBefore: new Date(NaN) },
      { state: "ready" },
      { state: undefined },
    ])
      await assert.rejects(queue.removeJobs({ state, .../** @type {object} */ (wrong) }), /TypeError|RangeError/);
    await assert.rejects(queue.pause(/** @type {never} */ ({ task: "a" })), TypeError);
    for (const none of [{ task: [] }, { limit: 0 }, { finishedBefore: new Date(0) }])
      assert.equal(await queue.removeJobs({ state, ...none }), 0);
    assert.equal(await queue.removeJobs({ state, task: "b", finishedBefore: new Date(Date.now() + 60_000) }), 2);
    assert.equal(await queue.removeJobs({ state, limit: 1 }), 1);
    assert.deepEqual(
      (await collect(queue.jobs())).map(({ task }) => task),
      ["a"],
    );
  });

  test(`only the selected jobs leave the history of a ${kind}`, async (t) => {
    const { app, queue, run } = await start(t);
    const [a, b] = [doubling(app, "a"), doubling(app, "b")];
    const remove = (selection = {}) => queue.removeJobs({ state: "succeeded", ...selection });
    assert.equal(await remove(), 0);
    await a.sendMany([{ n: 1 }, { n: 2 }, { n: -3 }]);
    await b.sendMany([{ n: 4 }, { n: 5 }]);
    await run();
    await (await a.send({ n: 6 }, { delay: "1m" })).cancel();
    await a.send({ n: 7 });
    for (const none of [{ task: [] }, { state: [] }, { limit: 0 }, { task: "c" }, { finishedBefore: new Date(0) }])
      assert.equal(await remove(none), 0);
    assert.equal(await remove({ task: ["b", "c"], limit: 1, finishedBefore: new Date(Date.now() + 3_600_000) }), 1);
    assert.deepEqual(await numbers(queue.jobs()), [7, 6, 5, -3, 2, 1]);
    assert.equal(await a.removeJobs({ state: ["succeeded", "cancelled", "dead"] }), 4);
    assert.deepEqual(await numbers(queue.jobs()), [7, 5]);
  });

  test(`a limit removes the oldest jobs of a ${kind} first, and dead ones last`, async (t) => {
    const { app, run } = await start(t);
    const a = doubling(app, "a");
    await a.sendMany([{ n: -1 }, { n: 2 }]);
    await run();
    await (await a.send({ n: 3 }, { delay: "1m" })).cancel();
    await a.send({ n: 4 });
    await run();
    assert.equal(await a.removeJobs({ state: ["succeeded", "dead", "cancelled"], limit: 2 }), 2);
    assert.deepEqual(await numbers(a.jobs()), [4, -1]);
  });

  test(`a run-time schedule is replaced as a whole on a ${kind}`, async (t) => {
    const { app, queue } = await start(t);
    const [a, b] = [doubling(app, "a"), app.task("b")];
    assert.deepEqual(await collect(queue.schedules()), []);
    await a.setSchedule("s", {
      cron: "0 3 * * *",
      timeZone: "Asia/Tokyo",
      data: { n: 1 },
      key: "k",
      priority: 9,
      overlap: "skip",
      enabled: false,
    });
    const set = await a.setSchedule("s", { cron: "0 4 * * *", data: { n: 2 } });
    assert.deepEqual([set.timeZone, set.data, set.overlap, set.enabled], ["UTC", { n: 2 }, "allow", false]);
    assert.deepEqual([await collect(queue.schedules()), await collect(b.schedules())], [[set], []]);
    await assert.rejects(b.setSchedule("s", { every: "1m" }), /another task/);
    await a.setSchedule("s", { every: "1m", data: { n: 3 }, enabled: true });
    assert.equal((await a.getSchedule("s"))?.every, 60_000);
    assert.deepEqual(
      [await a.pauseSchedule("s"), await b.resumeSchedule("s"), (await a.getSchedule("s"))?.enabled],
      [true, false, false],
    );
    assert.deepEqual([await a.resumeSchedule("s"), (await a.getSchedule("s"))?.enabled], [true, true]);
    assert.deepEqual(
      [await b.removeSchedule("s"), await a.removeSchedule("s"), await a.removeSchedule("s")],
      [false, true, false],
    );
  });
}

test("waits that share a signal give it one listener", async (t) => {
  const { app } = await setUp(t);
  const [job, controller] = [await app.task("a").send({}), new AbortController()];
  const { signal } = controller;
  const waits = Array.from({ length: 30 }, () => assert.rejects(job.wait("1m", { signal }), /enough/));
  assert.equal(getEventListeners(signal, "abort").length, 1);
  controller.abort(new Error("enough"));
  await Promise.all(waits);
  assert.equal(getEventListeners(signal, "abort").length, 0);
});

test("a redrive never ignores a selection", async (t) => {
  const { app, broker } = await setUp(t);
  const a = doubling(app, "a");
  await a.sendMany([-1, -2, -3].map((n) => ({ n })));
  await broker.drain(app);
  for (const wrong of /** @type {any[]} */ ([{ ids: ["x"] }, { limit: NaN }, { filter: () => false }, 1, []])) {
    await assert.rejects(a.redrive(wrong));
    await assert.rejects(app.topic("tasks").redrive("run", wrong));
  }
  await assert.rejects(a.redrive(/** @type {any} */ ({ errorContains: null })), TypeError);
  assert.deepEqual([await a.redrive({ offsets: [] }), await a.redrive({ reason: "expired" })], [0, 0]);
  assert.deepEqual([await a.redrive({ offsets: [0] }), await a.redrive({ errorContains: "bad -3" })], [1, 1]);
  assert.deepEqual(await numbers(a.jobs({ state: "dead" })), [-2]);
});

test("a sender's late declaration warns, and its run-time schedule fires beside the declared one", async (t) => {
  const { app, broker, warnings } = await setUp(t);
  const a = doubling(app, "a");
  a.schedule("early", { every: "1m", data: { n: 0 } });
  await Promise.all([1, 2, 3].map((priority) => a.setSchedule("s", { every: "1m", data: { n: 1 }, priority })));
  await app.request("PUT", "/v1/schedules/s", { topic: "tasks", every: "1d" });
  a.schedule("late", { every: "1m", data: { n: 0 } });
  await until(() => warnings.length);
  assert.match(warnings.join("\n"), /^[^\n]*the schedule late is not created.*setSchedule$/);
  await broker.drain(app, { advance: "90s" });
  const [schedule, ...others] = await collect(app.queue("tasks").schedules());
  assert.deepEqual([await a.handle(schedule?.lastJobId ?? "").result(0), others], [2, []]);
});

test("a send chooses a queue, which runs while the other is paused", async (t) => {
  const { app, broker } = await setUp(t);
  const [a, queue] = [doubling(app, "a", { otherQueues: [app.queue("urgent")] }), app.queue("tasks")];
  assert.equal(await queue.isPaused(), false);
  await queue.pause();
  assert.equal(await a.handle((await a.send({ n: 0 }, { queue: "urgent" })).id).cancel(), true);
  const [slow, fast] = [await a.send({ n: 1 }), await a.send({ n: 2 }, { queue: "urgent" })];
  await assert.rejects(a.send({ n: 3 }, { queue: "other" }), /otherQueues/);
  await broker.drain(app);
  assert.deepEqual(
    [await queue.isPaused(), (await slow.status()).state, await a.handle(fast.id).result(0)],
    [true, "ready", 4],
  );
  await queue.resume();
  await broker.drain(app);
  assert.equal(await slow.result(0), 2);
  await a.pause();
  await a.inQueue("urgent").sendMany([{ n: 3 }]);
  assert.deepEqual(await broker.drain(app), []);
});

test("tasks with other queues share one worker, which serves them all", async (t) => {
  const { app } = await setUp(t, "real");
  const settings = { otherQueues: [app.queue("urgent")] };
  const [a, b] = [app.task("a", settings), app.task("b", settings)];
  const [worker, same] = [a.work(({ topic }) => topic), b.work(() => undefined)];
  assert.equal(worker, same);
  await worker.ready;
  for (const queue of ["tasks", "urgent"]) assert.equal(await (await a.send({}, { queue })).result("1m"), queue);
});

test("the calls cover every home, and a schedule stays on one", async (t) => {
  const [old, next] = [await startBroker({ clock: "real" }), await startBroker({ clock: "real" })];
  const app = new Millpond({ api: old.api, clusters: { next: { api: next.api } } });
  t.after(() => Promise.all([app.close(), old.stop(), next.stop()]));
  const queue = app.queue("tasks", { cluster: "next", alsoOn: ["default"] });
  const [before, after] = [old.app().task("a"), queue.task("a")];
  const first = await before.send({ n: 1 });
  await before.setSchedule("s", { every: "1h" });
  await after.send({ n: 2 });
  assert.equal((await after.setSchedule("s", { every: "2h" })).cluster, "default");
  await queue.pause();
  await before.send({ n: 3 });
  assert.deepEqual(
    [await numbers(queue.jobs()), await numbers(queue.jobs({ state: "ready" }))],
    [
      [3, 2, 1],
      [1, 2, 3],
    ],
  );
  assert.deepEqual([await queue.countJobs(), await old.app().queue("tasks").isPaused()], [3, true]);
  assert.equal(await queue.handle(first.id).reschedule({ delay: "1h" }), true);
  assert.deepEqual([await queue.removeSchedule("s"), await before.getSchedule("s")], [true, undefined]);
});

test("an eager send runs its job and those that it sends, but no delayed one", async () => {
  const app = new Millpond({ startWorkers: false, logger: { warn: () => undefined } });
  const [a, parent] = [doubling(app, "a"), app.task("parent")];
  parent.work(async (job) => {
    job.sendOnAck(a, { n: 2 });
    await parent.send({}, { delay: "1m" });
    return (await a.send({ n: 1 })).result(0);
  });
  record(app, { eager: true });
  assert.equal(await (await parent.send({})).result(0), 2);
  assert.deepEqual(
    [await numbers(a.jobs({ state: "succeeded" })), await parent.countJobs({ state: "delayed" })],
    [[2, 1], 1],
  );
  const later = await a.send({ n: 3 }, { delay: "1h" });
  await later.runNow();
  const jobs = [later, ...(await a.sendMany([{ n: 4 }, { n: 5 }]))];
  assert.deepEqual(await Promise.all(jobs.map((job) => job.result(0))), [6, 8, 10]);
  await assert.rejects(a.send({ n: -1 }), /bad -1/);
  const again = app.task("again");
  again.work(() => again.send({}));
  await assert.rejects(again.send({}), /nested 50 deep/);
  record(app, { eager: true, throwErrors: false });
  await assert.rejects((await a.send({ n: -1 })).result(0), { kind: "failed" });
});

const RUN_PATH = "/v1/topics/tasks/subscriptions/run";

for (const place of ["broker", "recorder"]) {
  test(`many jobs are cancelled by task, state and limit before any worker has run, on a ${place}`, async (t) => {
    const { app, broker } = await setUp(t);
    const recorder = place === "recorder" ? record(app) : undefined;
    const [a, b, queue] = [doubling(app, "a"), doubling(app, "b"), app.queue("tasks")];
    assert.equal(await queue.cancelJobs(), 0);
    for (const task of [a, b]) await task.sendMany(Array(3).fill({ n: 1 }));
    for (const none of [{ task: [] }, { state: [] }, { state: "delayed" }])
      assert.equal(await queue.cancelJobs(Object(none)), 0);
    await assert.rejects(a.cancelJobs(Object({ state: ["ready", "dead"] })), /use removeJobs/);
    await assert.rejects(a.cancelJobs(Object({ key: "7" })), /key is not an option/);
    assert.deepEqual([await a.cancelJobs({ limit: 2 }), await queue.cancelJobs({ task: "a", state: "ready" })], [2, 1]);
    const runs = await (recorder?.run() ?? broker.drain(app));
    assert.equal(runs.map(({ task }) => task).join(), "b,b,b");
  });
}

test("a cancel covers every page, and running jobs only on request", async (t) => {
  const { app, broker } = await setUp(t);
  const a = doubling(app, "a", { maxAttempts: 2 });
  await Promise.all([a.send({ n: -1 }), a.send({ n: 1 }, { delay: "1m" })]);
  await broker.drain(app);
  await a.sendMany(Array(1002).fill({ n: 1 }));
  await app.request("POST", `${RUN_PATH}/take`, {});
  assert.deepEqual([await a.cancelJobs(), await a.cancelJobs({ state: "running" })], [1003, 1]);
  assert.equal((await app.queue("tasks").counts()).unfinished, 0);
});

for (const by_ms of [0, 5]) {
  test(`a listing leaves out the jobs that arrive or die ${by_ms} ms after its start`, async (t) => {
    const { app, broker } = await setUp(t);
    const a = doubling(app, "a");
    const send = (count = 5) => a.sendMany(Array(count).fill({ n: 1 }));
    const killAll = async () => {
      /** @type {{ messages: { receipt: string }[] }} */
      const { messages } = await app.request("POST", `${RUN_PATH}/take`, { count: 1000 });
      const rejects = messages.map(({ receipt }) => ({ receipt, outcome: "reject" }));
      await app.request("POST", `${RUN_PATH}/settle`, rejects);
    };
    /** @type {(change: () => unknown, ...listings: AsyncGenerator<unknown>[]) => Promise<number[]>} */
    const countAround = async (change, ...listings) => {
      for (const listing of listings) await listing.next();
      await app.request("POST", "/v1/clock/advance", { by_ms });
      await change();
      return Promise.all(listings.map(async (rest) => 1 + (await collect(rest)).length));
    };
    await broker.drain(app);
    await send(210);
    assert.deepEqual(await countAround(send, a.jobs({ state: "ready" }), a.jobs()), [210, 210]);
    await killAll();
    await send();
    assert.deepEqual(await countAround(killAll, a.jobs({ state: "dead" }), a.deadLetters()), [215, 215]);
  });
}

test("the eager mode runs the hook for dead jobs on request", async () => {
  const app = new Millpond({ startWorkers: false, logger: { warn() {} } });
  const a = doubling(app, "a", { maxAttempts: 5 });
  /** @type {import("millpond").DeadJob[]} */
  const seen = [];
  app.queue("tasks").onDead((dead) => assert.ok(seen.push(dead) < 3, "the hook has failed"));
  record(app, { eager: true, throwErrors: false });
  await a.send({ n: -1 });
  const recorder = record(app, { eager: true, throwErrors: false, onDead: true });
  const [, job] = await a.sendMany([{ n: 1 }, { n: -2 }]);
  assert.deepEqual([(await job.status()).state, recorder.sent.length, seen.length], ["dead", 2, 1]);
  const [{ id, task, reason, attempts, error }] = seen;
  assert.deepEqual([id, task, reason, attempts], [job.id, "a", "max_attempts", 1]);
  assert.match(error, /bad -2/);
  record(app, { eager: true, onDead: true });
  await assert.rejects(a.send({ n: -3 }), /bad -3/);
  await assert.rejects(a.send({ n: -4 }), /the hook has failed/);
});

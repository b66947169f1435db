// Handles and counts. test_sdk_handles.py has the same cases.
import assert from "node:assert/strict";
import { test } from "node:test";

import { JobError, Millpond } from "millpond";
import { Millpond as Edge } from "millpond/fetch";
import { record } from "millpond/testing";
import { z } from "zod";

import { setUp } from "./support.js";

const RUN = "/v1/topics/tasks/subscriptions/run";
const NONE = { ready: 0, running: 0, delayed: 0, retrying: 0, unfinished: 0, dead: 0, succeeded: 0, cancelled: 0 };
const NOON = new Date("2027-01-01T12:00:00Z");

/** @param {Millpond} app */
function shop(app) {
  const queue = app.queue("tasks", { backoff: "1m" });
  const result = z.object({ total: z.number(), at: z.coerce.date() });
  const bill = queue.task("bill", { schema: z.object({ cents: z.int() }), result, maxAttempts: 2 });
  const repeat = queue.task("repeat", { schema: z.object({ count: z.int() }), result: z.string() });
  const work = () => {
    bill.work(({ data }) => {
      if (data.cents < 0) throw new Error("negative");
      return { total: data.cents / 100, at: NOON };
    });
    repeat.work(({ data }) => "x".repeat(data.count));
  };
  return { queue, bill, repeat, work };
}

/** @type {(promise: Promise<unknown>, kind: JobError["kind"], message: RegExp) => Promise<void>} */
const fails = (promise, kind, message) => assert.rejects(promise, { name: JobError.name, kind, message });

test("a send has an ID and keeps its released shape", async (t) => {
  const { broker, app, orders } = await setUp(t);
  /** @type {string[]} */
  const seen = [];
  orders.work("billing", (job) => void seen.push(job.id));
  const sent = await orders.send(1, { idempotencyKey: "k" });
  assert.deepEqual(sent, { offset: 0, duplicate: false });
  await broker.drain(app);
  assert.deepEqual(seen, [sent.id]);
  assert.equal((await orders.handle(sent).wait(0)).state, "succeeded");
  assert.equal((await orders.handle({ idempotencyKey: "k" }).status()).id, sent.id);
  assert.deepEqual(await orders.counts("billing"), { ...NONE, succeeded: 1 });
});

test("a result has its type, and every other end its error", async (t) => {
  const { broker, app } = await setUp(t);
  const { queue, bill, repeat, work } = shop(app);
  const [good, bad] = [await bill.send({ cents: 250 }, { idempotencyKey: "7" }), await bill.send({ cents: -1 })];
  const [later, large] = [await bill.send({ cents: 1 }, { delay: "1h" }), await repeat.send({ count: 70_000 })];
  await fails(good.result(50), "timeout", /is still ready: the subscription does not exist/);
  work();
  await broker.drain(app);
  for (const handle of [good, bill.handle(good.id), bill.handle({ idempotencyKey: "7" })]) {
    const { total, at } = await handle.result(0);
    assert.deepEqual([total, at.getTime()], [2.5, NOON.getTime()]);
  }
  const edge = new Edge({ api: broker.api });
  assert.deepEqual(await edge.handle(good.id).result(0), { total: 2.5, at: NOON.toISOString() });
  assert.equal((await repeat.handle({ idempotencyKey: "7" }).status()).state, "unknown");
  const { state, failures, due } = await bad.status();
  assert.deepEqual([state, failures, due instanceof Date], ["retrying", 1, true]);
  assert.deepEqual(await queue.counts(), { ...NONE, delayed: 1, retrying: 1, unfinished: 2, succeeded: 2 });

  await fails(repeat.handle(later.id).cancel(), "unknown", /no job of the task repeat/);
  await fails(repeat.handle(later.id).wait("10m"), "unknown", /no job of the task repeat/);
  for (const copy of [{ ...later }, JSON.parse(JSON.stringify(later))]) {
    assert.equal((await bill.handle(copy).status()).state, "delayed");
  }

  await broker.drain(app, { advance: "2m" });
  const cancels = [await later.cancel(), await later.cancel(), await good.cancel(), await bad.cancel()];
  assert.deepEqual(cancels, [true, true, false, false]);
  await fails(bad.result("10m"), "failed", /is dead: .*negative/);
  await fails(later.result("10m"), "cancelled", /was cancelled/);
  await fails(large.result("10m"), "result_lost", /its result was not kept/);
  const changed = edge.task("bill", { result: z.string() });
  await fails(changed.handle(good.id).result("10m"), "result_lost", /does not fit the task's schema/);
  for (const job of [good.id, bad])
    await fails(repeat.handle(job).result("10m"), "unknown", /no job of the task repeat/);
  await fails(bill.handle("nonsense").result("10m"), "unknown", /not the ID of a job/);
  await fails(bill.handle(`${good.id.slice(0, -2)}ff`).result("10m"), "unknown", /is unknown/);
  await broker.drain(app, { advance: "2d" });
  await fails(good.result("10m"), "unknown", /is forgotten.*millpond topic update tasks --history/);
});

test("a job is cancelled before any worker has started, or while it runs", async (t) => {
  const { app } = await setUp(t);
  const { bill } = shop(app);
  const [early, running] = await bill.sendMany([{ cents: 1 }, { cents: 2 }]);
  assert.equal(await early.cancel(), true);
  /** @type {{ messages: { receipt: string }[] }} */
  const { messages } = await app.request("POST", `${RUN}/take`, { count: 2 });
  assert.equal(messages.length, 1);
  await app.request("POST", `${RUN}/settle`, [{ receipt: messages[0].receipt, outcome: "extend", progress: [3] }]);
  assert.deepEqual((await running.status()).progress, [3]);
  assert.deepEqual([await running.cancel(), await running.cancel({ running: true })], [false, true]);
  await fails(bill.handle({ idempotencyKey: "in the outbox" }).cancel(), "unknown", /has not arrived/);
  assert.throws(() => bill.handle(/** @type {any} */ (7)), TypeError);
});

test("a wait outlasts faults, awaits a job's arrival, and ends with its signal", async (t) => {
  const { broker, app } = await setUp(t, "real");
  const { repeat, work } = shop(app);
  /** @type {(status: number, code: number, kind: string) => Response} */
  const refusal = (status, code, kind) => Response.json({ code, class: kind, message: "injected" }, { status });
  const faults = [refusal(503, 3, "retriable"), refusal(429, 21, "backpressure")];
  const edge = new Edge({ api: broker.api, fetch: async (...request) => faults.shift() ?? fetch(...request) });
  const handle = edge.task("repeat").handle({ idempotencyKey: "3" });
  const result = handle.result("1m");
  await fails(repeat.handle({ idempotencyKey: "3" }).wait(100), "unknown", /has not arrived/);
  const job = await repeat.send({ count: 3 }, { idempotencyKey: "3" });
  await assert.rejects(job.wait("1h", { signal: AbortSignal.timeout(100) }), { name: "TimeoutError" });
  work();
  assert.deepEqual([await result, faults], ["xxx", []]);
  faults.push(Response.json({ code: 48, class: "request_fatal", message: "there is no such route" }, { status: 404 }));
  await assert.rejects(handle.status(), { class: "version", message: /upgrade the broker/ });
});

test("a recorder gives handles and results", async () => {
  const app = new Millpond({ api: "http://127.0.0.1:1", startWorkers: false, logger: { warn() {} } });
  const [recorder, { bill, repeat, work }] = [record(app), shop(app)];
  work();
  const [good, unwanted] = [await bill.send({ cents: 250 }, { idempotencyKey: "7" }), await bill.send({ cents: 1 })];
  const [large, bad] = [await repeat.send({ count: 70_000 }), await bill.send({ cents: -1 })];
  await fails(good.result("10m"), "timeout", /when the test calls its run/);
  assert.equal(await unwanted.cancel(), true);
  await assert.rejects(recorder.run(), /negative/);
  for (const handle of [good, bill.handle(good.id), bill.handle({ idempotencyKey: "7" })]) {
    assert.deepEqual(await handle.result(0), { total: 2.5, at: NOON });
  }
  await fails(unwanted.result("10m"), "cancelled", /was cancelled/);
  await fails(large.result("10m"), "result_lost", /was not kept/);
  await fails(bad.result("10m"), "failed", /negative/);
  await fails(repeat.handle({ idempotencyKey: "7" }).result("10m"), "unknown", /no such job/);
  for (const id of [good.id, "nonsense"]) assert.equal((await repeat.handle(id).status()).state, "unknown");
});

test("a result of null arrives as null, and none as the schema wants it", async (t) => {
  const { broker, app } = await setUp(t);
  /** @type {[z.ZodType<any> | undefined, unknown][]} */
  const cases = [
    [undefined, null],
    [z.string().nullish(), null],
    [z.string().optional(), undefined],
  ];
  for (const [index, [result, value]] of cases.entries()) {
    const task = app.task(`task-${index}`, { result });
    task.work(() => value);
    const job = await task.send({});
    await broker.drain(app);
    assert.equal(await job.result(0), value);
  }
});

test("an ID is found on any cluster, and is not unknown while one is down", async (t) => {
  const [home, far] = [await setUp(t), await setUp(t)];
  const clusters = { eu: { api: far.broker.api } };
  const app = new Millpond({ api: home.broker.api, clusters });
  const job = await app.queue("mail", { cluster: "eu" }).task("welcome").send({});
  const missing = `ffffffff${job.id.slice(8)}`;
  assert.equal((await app.handle(job.id, { cluster: "default" }).status()).state, "unknown");
  assert.equal((await app.handle(missing).status()).state, "unknown");
  await job.cancel();
  assert.equal((await app.handle(job.id).wait("1m")).state, "cancelled");
  const partial = new Millpond({ api: "http://127.0.0.1:1", clusters, sendTimeout: "2s", logger: { warn() {} } });
  assert.equal((await partial.handle(job.id).status()).state, "cancelled");
  await assert.rejects(partial.handle(missing).status(), { name: "MillpondError", message: /127.0.0.1:1/ });
});

test("a queue gets a history only if it has none, and an operator's max_attempts is called a cap", async (t) => {
  const { broker, app, warnings } = await setUp(t);
  const topics = { tasks: {}, long: { history: "7d" }, replayed: { retention: "7d" } };
  for (const [name, settings] of Object.entries(topics)) {
    await app.request("PUT", `/v1/topics/${name}`, settings);
    app
      .queue(name)
      .task("five")
      .work(() => 5);
  }
  for (let round = 0; round < 2; round++) {
    await broker.drain(app);
    /** @type {any[]} */
    const shown = await Promise.all(Object.keys(topics).map((name) => app.request("GET", `/v1/topics/${name}`)));
    const histories = shown.map(({ rules }) => rules.history_ms);
    assert.deepEqual([histories, warnings], [[86_400_000, 604_800_000, null], []]);
  }
  await app.request("PATCH", RUN, { max_attempts: 5 });
  await broker.drain(app);
  assert.match(warnings.join(), /tasks\/run: max_attempts is 5, which caps the attempts of its tasks/);
});

test("mistakes are refused by name before any request", async () => {
  const app = /** @type {any} */ (new Millpond({ api: "http://127.0.0.1:1" }));
  const task = app.task("bill");
  assert.throws(() => app.queue("mail", { ratePerkey: "1/s" }), /ratePerkey is not a setting of the queue mail/);
  assert.throws(() => app.queue("mail", { topic: { histroy: 0 } }), /histroy is not a setting of the topic of/);
  assert.throws(() => task.handle({ offset: 0, duplicate: false }), /has no ID/);
  await assert.rejects(task.send({}, { at: new Date(Date.now() + 367 * 86_400_000) }), /: at is .* 366 days/);
  await assert.rejects(task.handle("7").result(), /needs a timeout/);
});

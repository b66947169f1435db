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

  await broker.drain(app, { advance: "2m" });
  const cancels = [await later.cancel(), await later.cancel(), await good.cancel(), await bad.cancel()];
  assert.deepEqual(cancels, [true, true, false, false]);
  await fails(bad.result("10m"), "failed", /is dead: .*negative/);
  await fails(later.result("10m"), "cancelled", /was cancelled/);
  await fails(large.result("10m"), "result_lost", /its result was not kept/);
  await fails(repeat.handle(good.id).result("10m"), "result_lost", /does not fit the task's schema/);
  await fails(bill.handle(`${good.id.slice(0, -2)}ff`).result("10m"), "unknown", /is unknown/);
  await broker.drain(app, { advance: "2d" });
  await fails(good.result("10m"), "unknown", /is forgotten/);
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
  faults.push(refusal(404, 48, "request_fatal"));
  await assert.rejects(handle.status(), { class: "version", message: /newer than version 0.2.0/ });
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
});

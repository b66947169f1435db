// How a task fails, and what hooks learn of it. test_sdk_task_failures.py is the twin.
import assert from "node:assert/strict";
import { test } from "node:test";
import { format } from "node:util";

import { Millpond, Reject, Retry, text } from "millpond";
import { z } from "zod";

import { collect, setUp } from "./support.js";

/** @type {(runs: { outcome: string }[]) => string[]} */
const outcomes = (runs) => runs.map((run) => run.outcome);

test("a task's backoff doubles up to its maximum", async (t) => {
  const { broker, app } = await setUp(t);
  const fail = app.task("fail", { maxAttempts: 7, backoffInitial: "100s", backoffMax: "400s" });
  fail.work((job) => (job.attempt === 6 ? new Retry("now", { after: 0 }) : new Error("down")));
  await fail.send({});
  await broker.drain(app, { advance: "1h" });
  const [{ history }] = await collect(fail.deadLetters());
  for (const [index, longestS] of [100, 200, 400, 400, 400, 0].entries()) {
    const waitS = (history[index + 1].at.getTime() - history[index].at.getTime()) / 1000;
    assert.ok(waitS >= longestS / 2 - 1 && waitS <= longestS + 1, `wait ${index} is ${waitS} s`);
  }
});

test("only the errors of retryFor are retried", async (t) => {
  const { broker, app } = await setUp(t);
  const errors = [new RangeError("a"), new Retry("b"), new Error("c")];
  const fail = app.task("fail", { retryFor: [RangeError] });
  fail.work(() => errors.shift());
  await fail.send({});
  assert.deepEqual(outcomes(await broker.drain(app, { advance: "1m" })), ["nack", "nack", "reject"]);
});

test("an error that a schema throws is a failed attempt", async (t) => {
  const seen = /** @type {unknown[]} */ ([]);
  const { broker, app } = await setUp(t, "manual", { onSettled: (job, outcome) => seen.push([job.data, outcome]) });
  let check = () => true;
  const consume = app.task("consume", { schema: z.object({ id: z.int() }).refine(() => check()), maxAttempts: 2 });
  consume.work(() => seen.push("ran"));
  await consume.send({ id: 1 });
  check = () => false;
  assert.deepEqual(outcomes(await broker.drain(app)), ["release"]);
  check = () => assert.fail(new TypeError("fetch failed"));
  await broker.drain(app, { advance: "1m" });
  assert.deepEqual(seen, [
    [{ id: 1 }, "nack"],
    [{ id: 1 }, "reject"],
  ]);
});

test("onDead reports each death and leaves the dead letter", async (t) => {
  const [deaths, hooked] = /** @type {unknown[][]} */ ([[], []]);
  const { broker, app } = await setUp(t, "manual", {
    around: (job, run) => (hooked.push(job.topic), run()),
    onSettled: (job) => hooked.push(job.topic),
  });
  const fail = app.task("fail");
  fail.work(() => new Reject("no", { code: 7 }));
  app.queue("tasks").onDead(({ task, id, idempotencyKey, reason, error, code, attempts }) => {
    if (deaths.push([task, id, idempotencyKey, reason, error, code, attempts]) === 1) throw new Error("down");
  });
  const job = await fail.send({}, { idempotencyKey: "k" });
  await broker.drain(app, { advance: "1h" });
  assert.deepEqual(deaths, Array(2).fill(["fail", job.id, "k", "rejected", "no", 7, 1]));
  assert.deepEqual(hooked, ["tasks", "tasks"]);
  assert.equal(await fail.redrive(), 1);
  await broker.drain(app);
  assert.equal(deaths.length, 3);
});

test("hooks see the return value, and a handler of dead letters runs no task", async (t) => {
  const seen = /** @type {unknown[]} */ ([]);
  const { broker, app } = await setUp(t, "manual", {
    around: (job, run) => run().then(() => seen.push([job.task, job.idempotencyKey, job.returned])),
  });
  const [five, fail] = [app.task("five"), app.task("fail")];
  five.work(() => 5);
  fail.work(() => new Reject("no"));
  app.topic("tasks.run.dead").work("rows", (job) => job.headers["millpond-task"]);
  for (const task of [five, fail]) await task.send({}, { idempotencyKey: "k" });
  await broker.drain(app);
  assert.deepEqual(seen, [
    ["five", "k", 5],
    [undefined, "k", "fail"],
  ]);
});

test("mistakes are refused", () => {
  const app = /** @type {any} */ (new Millpond({ startWorkers: false }));
  app.queue("tasks").onDead(() => {});
  assert.throws(() => app.task("a", { backoffInitial: 5, backoffMax: 4 }), /at most backoffMax/);
  assert.throws(() => app.task("a", { retryFor: () => true }), /array of error classes/);
  assert.throws(() => app.queue("tasks").onDead(() => {}), /already has an onDead/);
  assert.throws(() => app.queue("tasks", { deadLetter: "graves" }), /default dead-letter topic/);
  assert.throws(() => app.queue("other", { deadLetter: "graves" }).onDead(() => {}), /default dead-letter topic/);
});

test("onDead gets the exact data of a Python job without its types", async (t) => {
  const { broker, app } = await setUp(t);
  const seen = /** @type {string[]} */ ([]);
  app.task("fail").work(() => new Reject("no"));
  app.queue("tasks").onDead(({ payload }) => seen.push(Buffer.from(payload).toString()));
  await broker.drain(app);
  const data = String.raw`{"id":9007199254740993,"more":{"text":"é\"}\\"},"day":"2030-01-02"}`;
  for (const payload of [`["millpond-typed",${data},{"day":"date"}]`, data])
    await app.topic("tasks", text).send(payload, { headers: { "millpond-task": "fail" } });
  await broker.drain(app);
  assert.deepEqual(seen, [data, data]);
});

test("the console shows the failure of each last attempt once", async (t) => {
  const { broker, app } = await setUp(t, "manual", { logger: console });
  const logs = [t.mock.method(console, "warn", () => {}), t.mock.method(console, "error", () => {})];
  const errors = [new RangeError("excused"), "boom"];
  const fail = app.task("fail", { maxAttempts: 1, outageFor: [RangeError] });
  fail.work(() => Promise.reject(errors.shift()));
  await fail.send({});
  await broker.drain(app, { advance: "1m" });
  const shown = logs.map(({ mock }) => mock.calls.flatMap((call) => format(...call.arguments).match(/excused|boom/g)));
  assert.deepEqual(shown, [["excused"], ["boom"]]);
});

// What was sent is what arrives.
import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { inspect, isDeepStrictEqual } from "node:util";

import * as fc from "fast-check";
import { Release, Retry, text } from "millpond";
import { record } from "millpond/testing";
import { z } from "zod";

import { setUp } from "./support.js";

/** @typedef {{ schema: z.ZodType | undefined, value: unknown }} Case */

const Charge = z.object({ order: z.number() });
const Refund = z.object({ order: z.number(), reason: z.string() });

class Money {
  cents = 250;
}

// Zero has no sign in JSON, and `-0 === 0`.
const numbers = fc.oneof(fc.double(), fc.constantFrom(NaN, Infinity)).map((number) => number + 0);
const oddities = fc.constantFrom(
  new Money(),
  new Error("no"),
  /x/,
  new Map([[1, 2]]),
  Buffer.of(1),
  [undefined],
  () => 1,
);
const anything = fc.oneof(numbers, fc.string(), fc.date(), fc.bigInt(), fc.uint8Array(), oddities);

/** @type {(schema: z.ZodType, values: fc.Arbitrary<unknown>) => fc.Arbitrary<any>} */
const leaf = (schema, values) => values.map((value) => ({ schema, value }));

/** Generates a schema with a value that mostly fits it. @type {fc.Memo<any>} */
const typed = fc.memo((depth) => {
  const leaves = fc.oneof(
    leaf(z.string(), fc.string({ unit: "binary" })),
    leaf(z.boolean().nullable(), fc.option(fc.boolean())),
    leaf(z.number(), fc.oneof(numbers, anything)),
    leaf(z.date(), fc.date()),
    leaf(z.coerce.date(), fc.date()),
    leaf(z.string().trim(), fc.constantFrom("a", " a")),
    leaf(z.union([Charge, Refund]), fc.constantFrom({ order: 1 }, { order: 1, reason: "damaged" })),
    leaf(z.any(), anything),
  );
  if (depth <= 1) return leaves;
  const pairs = fc.tuple(typed(), typed());
  return fc.oneof(
    leaves,
    pairs.map(([a, b]) => ({ schema: z.object({ a: a.schema, b: b.schema }), value: { a: a.value, b: b.value } })),
    pairs.map(([a, b]) => ({ schema: z.array(z.union([a.schema, b.schema])), value: [a.value, b.value] })),
    pairs.map(([a]) => ({ schema: a.schema.refine(async () => true), value: a.value })),
  );
});

/** @type {fc.Arbitrary<Case>} */
const cases = fc.oneof(
  typed(3),
  typed(3).map(({ value }) => ({ schema: undefined, value })),
);

for (const exactPayloads of [false, true]) {
  test(`a generated value arrives equal, or its send ${exactPayloads ? "throws" : "throws or warns"}`, async (t) => {
    const { broker } = await setUp(t);
    const app = broker.app();
    const counts = { equal: 0, refused: 0 };
    /** @type {Case["schema"]} */
    let format;
    app.topic("values", (json) => (format ? format.parseAsync(json) : json)).work("check", () => {});

    const property = fc.asyncProperty(cases, async ({ schema, value }) => {
      let [hasWarned, isDoubted] = [false, false];
      const sender = broker.app({
        logger: { warn: (message) => ([hasWarned, isDoubted] = [true, message.includes("asynchronous")]) },
        ...(exactPayloads && { exactPayloads }),
      });
      const result = await sender
        .topic("values", schema)
        .send(value)
        .catch((error) => error);
      await sender.close();
      if (result instanceof TypeError) return void counts.refused++;
      format = schema;
      const [run, ...others] = await broker.drain(app);
      if (isDoubted) return assert.equal(run.outcome, "reject");
      assert.deepEqual([run.outcome, others], ["ack", []]);
      const isEqual = isDeepStrictEqual(run.data, value);
      assert.equal(hasWarned, !isEqual, `${inspect(value)} arrived as ${inspect(run.data)}`);
      assert.ok(isEqual || !exactPayloads);
      counts.equal += Number(isEqual);
    });
    await fc.assert(property, { numRuns: Number(process.env.SDK_PAYLOAD_RUNS ?? 100) });
    assert.ok(counts.equal > 5 && counts.refused > 5, inspect(counts));
  });
}

const WITH_STAND_IN = [NaN, -Infinity, new Error("hunter2"), /x/, Uint8Array.of(1), new Date(NaN), new DOMException()];

test("every kind of send to a topic refuses a value for which JSON has only a stand-in", async (t) => {
  const { broker, app, orders } = await setUp(t);
  orders.work("billing", () => {});
  const refusal = /^TypeError: cannot send [\w -]+ as JSON, in data\.\*\.0\.total; convert it/;
  for (const total of WITH_STAND_IN) {
    const value = { "ada@example.com": [{ total }] };
    await assert.rejects(orders.send(value), refusal);
    await assert.rejects(orders.sendMany([value]), /cannot send/);
    await assert.rejects(orders.send(value, { outbox: { query: async () => {} } }), refusal);
  }
  await orders.send({ error: Object.assign(new Error("no"), { toJSON: () => "no" }) });
  assert.deepEqual(
    (await broker.drain(app)).map((run) => run.data),
    [{ error: "no" }],
  );
});

test("a topic takes a value that cannot be compared", async (t) => {
  const { orders, warnings } = await setUp(t);
  await orders.send({ label: { toJSON: (/** @type {string} */ key) => key.toUpperCase() } });
  assert.match(warnings[0], /cannot compare data\.label/);
});

test("a field that cannot be compared hides no later loss", async (t) => {
  const { orders } = await setUp(t);
  const label = { toJSON: (/** @type {string} */ key) => key.toUpperCase() };
  await assert.rejects(orders.send({ label, ids: new Set([1]) }), /a Set as JSON, in data\.ids;/);
});

for (const body of [
  new Map([[1, 2]]).values(),
  new ArrayBuffer(1),
  new Blob(["a"]),
  new Headers({ a: "b" }),
  new URLSearchParams("a=b"),
]) {
  test(`a topic refuses ${Object.prototype.toString.call(body)}, of which JSON keeps nothing`, async (t) => {
    const { orders } = await setUp(t);
    await assert.rejects(orders.send({ body }), /cannot send .* in data\.body;/);
  });
}

test("a topic warns once of each problem, up to five", async (t) => {
  const { orders, warnings } = await setUp(t);
  for (const name of "abcdefg") await orders.sendMany([{ [name]: [new Date(0)] }, { [name]: [1, new Date(0)] }]);
  assert.deepEqual(warnings.join().match(/data\S*/g), ["data.a.*", "data.b.*", "data.c.*", "data.d.*", "data.e.*"]);
});

test("warnings are bounded, and a logger that throws fails no send", async (t) => {
  const warn = t.mock.fn(() => assert.fail("broken"));
  const { app } = await setUp(t, "manual", { logger: { warn } });
  const recorder = record(app);
  for (let index = 0; index < 110; index++) await app.topic(`tenant-${index}`).send([new Date(0)]);
  assert.deepEqual([warn.mock.callCount(), recorder.sent[109].data], [100, [new Date(0).toJSON()]]);
});

test("a topic leaves the verdict of an asynchronous format to the worker", async (t) => {
  const { broker, app, warnings } = await setUp(t);
  let isCommitted = false;
  const users = app.topic("users", async (name) => (isCommitted ? name : assert.fail(`no user ${name}`)));
  users.work("welcome", () => {});
  await users.send("hunter2");
  await assert.rejects(users.send(new Set([1])), /cannot send a Set/);
  const recorder = record(app);
  await users.send("ada");
  recorder.stop();
  isCommitted = true;
  assert.deepEqual([(await broker.drain(app))[0].data, recorder.sent[0].data], ["hunter2", "ada"]);
  assert.match(warnings.join(), /asynchronous format rejects/);
  assert.doesNotMatch(warnings.join(), /hunter2/);
});

test("a send names the field whose content it would lose", async (t) => {
  const { broker, app, orders } = await setUp(t);
  const [task, exact] = [app.task("bill"), broker.app({ exactPayloads: true }).topic("orders")];
  for (const total of WITH_STAND_IN) {
    await assert.rejects(task.send({ lines: [{ total }] }), /cannot send .* in data\.lines\.0\.total;/);
    await assert.rejects(exact.send({ lines: [{ total }] }), /cannot send .* in data\.lines\.0\.total;/);
  }
  await assert.rejects(orders.send([new Date(0), { ids: new Set([1]) }]), /in data\.1\.ids;/);
  const events = app.topic("events", z.object({ all: z.array(z.union([Charge, Refund])).optional() }));
  await assert.rejects(events.send({ all: [{ order: 7, reason: "damaged" }] }), /data\.all\.0\.reason .* union/);
});

test("a conversion is stored as plain JSON, with one warning for each problem", async (t) => {
  const { broker, app, orders, warnings } = await setUp(t);
  app.topic("orders", text).work("billing", () => {});
  await orders.sendMany([{ at: new Date(0), note: undefined }, new Money()]);
  await app.topic("orders", Charge).send(Object({ order: 7, extra: 1 }));
  const payloads = (await broker.drain(app)).map((run) => run.data);
  assert.deepEqual(payloads, ['{"at":"1970-01-01T00:00:00.000Z"}', '{"cents":250}', '{"order":7,"extra":1}']);
  assert.equal(warnings.length, 3);
  assert.match(warnings[0], /orders: data\.at is a Date, but would arrive as a string/);
});

test("with exactPayloads, an asynchronous format checks every kind of send, and keeps their order", async (t) => {
  const { broker, app, orders } = await setUp(t, "manual", { exactPayloads: true });
  const waits = app.topic("waits", (ms) =>
    Number(ms) < 0 ? Promise.reject(new Error("negative")) : sleep(Number(ms), ms),
  );
  const results = await Promise.all([50, -1, 0].map((ms) => waits.send(ms).then(({ offset }) => offset, String)));
  assert.deepEqual(results, [0, "TypeError: a worker could not decode this value: negative", 1]);
  orders.work("billing", (job) => job.sendOnAck(waits, -1));
  await orders.send(1);
  assert.match((await broker.drain(app))[0].reason ?? "", /negative/);
});

test("a schedule without a payload runs its handlers, and its headers can be sent on", async (t) => {
  const { broker, app, orders } = await setUp(t);
  orders.work("plain", ({ headers }) => {
    assert.equal(headers["mp-schedule"], "nightly");
    return app.topic("next").send(1, { headers: { ...headers, "mp-priority": "1" }, priority: 2 });
  });
  app.topic("orders", z.object({ days: z.number().default(30) })).work("typed", () => {});
  await broker.drain(app);
  await app.request("PUT", "/v1/schedules/nightly", { topic: "orders", every: "1h" });
  const runs = (await broker.drain(app, { advance: "61m" })).map((run) => [run.outcome, run.data]);
  assert.deepEqual(runs.slice(0, 2), [
    ["ack", undefined],
    ["ack", { days: 30 }],
  ]);
});

test("a delay that has passed means now", async (t) => {
  const { broker, app, orders } = await setUp(t);
  orders.work(
    "billing",
    (job) => [new Retry("busy", { after: -1 }), new Release({ after: "-2s" })][job.deliveries - 1],
  );
  await orders.send(1, { delay: -5 });
  assert.deepEqual(
    (await broker.drain(app)).map((run) => run.outcome),
    ["nack", "release", "ack"],
  );
});

test("a send refuses a Map that its format would restore empty", async (t) => {
  const { app } = await setUp(t);
  const prices = app.topic("prices", (json) => new Map(Object.entries(Object(json))));
  await assert.rejects(prices.send(new Map([["tea", 250]])), /data would arrive with fewer items/);
});

test("the refusal of a bigint names its field", async (t) => {
  const { orders } = await setUp(t);
  await assert.rejects(orders.send({ lines: [{ productId: 1n }] }), { name: "TypeError", message: /"productId"/ });
});

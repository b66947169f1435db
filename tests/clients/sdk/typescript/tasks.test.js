// Tasks: their mistakes, long waits for a deployment, and tests without a broker.
import assert from "node:assert/strict";
import { test } from "node:test";

import { Millpond, text } from "millpond";
import { Millpond as Edge } from "millpond/fetch";
import { exampleJob, record } from "millpond/testing";
import { z } from "zod";

import { collect, setUp } from "./support.js";

const RUN = "/v1/topics/tasks/subscriptions/run";
const Id = z.strictObject({ id: z.int() });

function recorded() {
  const app = new Millpond({
    api: "http://127.0.0.1:1",
    startWorkers: false,
    logger: { warn() {} },
  });
  return { app, recorder: record(app) };
}

test("mistakes with tasks are refused", async () => {
  const { recorder, ...rest } = recorded();
  const app = /** @type {any} */ (rest.app);
  const add = app.queue("tasks", { lease: "1m" }).task("add", { schema: Id });
  add.work(() => {});
  /** @type {[RegExp, () => unknown][]} */
  const mistakes = [
    [/could not decode/, () => add.send({ id: "1" })],
    [/must be an object/, () => app.task("any").send([1])],
    [/1 to 196 bytes/, () => add.send({ id: 1 }, { idempotencyKey: "" })],
    [
      /1 to 196 bytes/,
      () => add.send({ id: 1 }, { idempotencyKey: "k".repeat(197) }),
    ],
    [/plain object/, () => add.send({ id: 1 }, { headers: new Map() })],
    [/pg client/, () => add.send({ id: 1 }, { outbox: undefined })],
    [/already has a handler/, () => app.task("add").work(() => {})],
    [/as \{ schema \}/, () => app.task("a", Id)],
    [/cannot be a codec/, () => app.task("a", { schema: text })],
    [/printable text/, () => app.task("a\nb")],
    [/attempts is not a setting/, () => app.task("a", { attempts: 3 })],
    [/from 1 to 65535/, () => app.task("a", { maxAttempts: 0 })],
    [/the limit is/, () => app.task("a", { processingTimeout: "1d" })],
    [/cannot have a filter/, () => app.queue("tasks", { filter: ["a"] })],
    [/already has lease/, () => app.queue("tasks", { lease: "30s" })],
    [/before the first work/, () => app.queue("tasks", { concurrency: 2 })],
    [/needs a broker/, () => app.request("GET", "/v1/topics")],
  ];
  for (const [message, mistake] of mistakes)
    await assert.rejects(async () => mistake(), message);
  assert.deepEqual(recorder.sent, []);
});

test("refused data names its task", async () => {
  const { app, recorder } = recorded();
  const plain = app.task("plain");
  const checked = app.task("checked", { schema: Id });
  const slow = app.task("slow", {
    schema: () => Promise.reject(new Error("no such order")),
  });
  /** @type {[RegExp, () => unknown][]} */
  const mistakes = [
    [
      /^TypeError: the task plain cannot be sent: .*bigint/,
      () => plain.send({ id: 1n }),
    ],
    [
      /the first with: the task plain cannot be sent: .*Map/,
      () => plain.sendMany([{ ids: new Map() }]),
    ],
    [
      /^TypeError: the task plain cannot be sent: .*object/,
      () => plain.schedule("daily", { every: "1d", data: [] }),
    ],
    [
      /^TypeError: the task checked cannot be sent: .*decode/,
      () => checked.send({ id: NaN }),
    ],
    [
      /^TypeError: the task slow cannot be sent: .*no such order/,
      () => slow.send(/** @type {never} */ ({})),
    ],
  ];
  for (const [message, mistake] of mistakes)
    await assert.rejects(async () => mistake(), message);
  assert.deepEqual(recorder.sent, []);
});

test("an unknown task outwaits the usual limits, and wrong data dies after an hour", async (t) => {
  const { broker, app: old } = await setUp(t);
  const [app, calls] = [broker.app(), /** @type {unknown[]} */ ([])];
  old
    .task("greet", { schema: z.strictObject({}) })
    .work(() => calls.push("old"));
  const [greet, invoice] = [
    app.task("greet", { schema: Id }),
    app.task("invoice"),
  ];
  for (const task of [greet, invoice])
    task.work((job) => calls.push([job.task, job.attempt]));
  await new Edge({ api: broker.api }).task("invoice").send({});
  await greet.send({ id: 1 });

  // The waits are 1, 2, 4, 8, 16 and 30 s.
  const outcomes = (await broker.drain(old, { advance: "62s" })).map(
    (run) => run.outcome,
  );
  assert.deepEqual(outcomes, Array(14).fill("release"));
  // Releases for another reason, as of a job that polls, use up none of the hour.
  await broker.advance("30s");
  for (let count = 0; count < 125; count++) {
    /** @type {{ messages: { receipt: string }[] }} */
    const { messages } = await old.request("POST", `${RUN}/take`, { count: 2 });
    const releases = messages.map(({ receipt }) => ({
      receipt,
      outcome: "release",
    }));
    await old.request("POST", `${RUN}/settle`, releases);
  }
  await broker.drain(old, { advance: "59m" });
  assert.deepEqual(await collect(greet.deadLetters()), []);
  await broker.drain(old, { advance: "2m" });
  const dead = await collect(greet.deadLetters());
  assert.deepEqual(
    dead.map(({ reason, task }) => [reason, task]),
    [["undecodable", "greet"]],
  );
  assert.deepEqual([await collect(invoice.deadLetters()), calls], [[], []]);

  assert.deepEqual([await invoice.redrive(), await greet.redrive()], [0, 1]);
  await broker.drain(app, { advance: "30s" });
  assert.deepEqual(calls.sort().map(String), ["greet,1", "invoice,1"]);
});

test("a job with a field that its schema strips waits for a deployment, and its send is refused", async (t) => {
  const { broker, app } = await setUp(t);
  const schema = z.object({
    at: z.coerce.date(),
    lines: z.array(z.object({ id: z.int() })),
  });
  const known = { at: "2030-01-02", lines: [{ id: 1, unset: null }] };
  assert.equal(await unknownField(t, schema, known), undefined);
  assert.equal(
    await unknownField(t, schema, {
      ...known,
      lines: [{ id: 1, gift: false }],
    }),
    "data.lines.*.gift",
  );

  const [ship, data] = [
    app.task("ship", { schema }),
    { ...known, dryRun: "secret" },
  ];
  await assert.rejects(
    ship.send(Object(data)),
    /cannot be sent: the schema has no field for data.dryRun; leave/,
  );
  ship.work(() => "for real");
  const newer = broker.app();
  const job = await newer.task("ship").send(data);
  assert.deepEqual(
    (await broker.drain(app)).map((run) => run.outcome),
    ["release"],
  );
  newer
    .task("ship", { schema: schema.extend({ dryRun: z.string() }) })
    .work(({ data }) => data.dryRun);
  await broker.drain(newer, { advance: "5s" });
  assert.equal(await job.result(0), "secret");
});

test("a consumer of a topic may read only some fields", async (t) => {
  const { broker, app } = await setUp(t);
  app.topic("lines", z.object({ id: z.int() })).work("shipping", () => {});
  await broker.app().topic("lines").send({ id: 1, gift: true });
  assert.equal((await broker.drain(app))[0]?.outcome, "ack");
});

test("the job of a schedule also waits for a field", async (t) => {
  const { broker, app } = await setUp(t);
  app
    .task("ship", { schema: z.object({ id: z.int() }) })
    .work(({ data }) => data.id);
  const newer = broker
    .app()
    .task("ship", { schema: z.object({ id: z.int(), dryRun: z.boolean() }) });
  assert.deepEqual(
    (
      await newer.setSchedule("new", {
        every: "1m",
        data: { id: 1, dryRun: true },
      })
    ).headers,
    {},
  );
  const job = {
    payload: '{"id": 2, "gift": true}',
    headers: { "millpond-task": "ship" },
  };
  await app.request("PUT", "/v1/schedules/by-hand", {
    topic: "tasks",
    every: "1m",
    ...job,
  });
  const runs = await broker.drain(app, { advance: 60_500 });
  assert.deepEqual(
    runs.map(({ outcome }) => outcome),
    ["release", "release"],
  );
});

/**
 * Tries to run one job, and returns the field for which it waits.
 * @param {import("node:test").TestContext} t
 * @param {any} schema
 * @param {object} data
 * @param {Record<string, string>} headers
 */
async function unknownField(t, schema, data, headers = {}) {
  const { broker, app, warnings } = await setUp(t);
  app.task("ship", { schema }).work(() => {});
  await broker.app().task("ship").send(data, { headers });
  const [{ outcome }] = await broker.drain(app);
  const field = /has no field for (\S+)/.exec(warnings.join())?.[1];
  assert.equal(outcome, field ? "release" : "ack");
  return field;
}

test("a field is unknown if only another member of a union has it", async (t) => {
  const schema = z.discriminatedUnion("kind", [
    z.object({ kind: z.literal("charge") }),
    z.object({ kind: z.literal("refund"), dryRun: z.boolean() }),
  ]);
  assert.equal(
    await unknownField(t, schema, { kind: "charge", dryRun: true }),
    "data.dryRun",
  );
});

test("a field that a transform renames or that a schema allows is not unknown, but one beside it is", async (t) => {
  const schema = z.object({
    user: z
      .strictObject({ first_name: z.string() })
      .transform((user) => ({ firstName: user.first_name })),
    old: z.preprocess((old) => ({ id: Object(old).key }), Id),
    cut: z.preprocess(
      (old) => ({ line: { id: Object(old).line.id } }),
      z.object({ line: Id }),
    ),
    loose: z.looseObject({}).transform(() => ({})),
    renamed: z.object({ a: z.int() }).transform(({ a }) => ({ b: a })),
    count: z.int().default(1),
  });
  const others = {
    cut: { line: { id: 1, gift: true }, more: 1 },
    loose: { a: 1 },
    renamed: { a: 1 },
  };
  const data = { user: { first_name: "a" }, old: { key: 1 }, ...others };
  assert.equal(await unknownField(t, schema, data), undefined);
  assert.equal(
    await unknownField(t, schema, { ...data, gift: true }),
    "data.gift",
  );
  assert.equal(
    await unknownField(t, schema, { ...data, renamed: { a: 1, gift: true } }),
    "data.renamed.gift",
  );
});

test("a job runs without a field that its Python sender has not set", async (t) => {
  const schema = z.object({ order: z.object({ id: z.int() }) });
  const headers = { "millpond-defaults": '{"gift":[false],"tags":[[]],"days":[],"total":null}' };
  const order = { id: 1, gift: false, tags: [], total: 5, note: null };
  assert.equal(await unknownField(t, schema, { order }, headers), undefined);
  assert.equal(await unknownField(t, schema, { order: { ...order, gift: true } }, headers), "data.order.gift");
  assert.equal(await unknownField(t, schema, { order: { ...order, days: null } }, headers), "data.order.days");
  assert.equal(await unknownField(t, schema, { order }, { "millpond-defaults": "{" }), "data.order.gift");
});

test("a field is unknown only where the schema lists its fields, whatever it returns", async (t) => {
  const validate = (/** @type {any} */ { id }) => ({ value: { id } });
  assert.equal(await unknownField(t, { "~standard": { validate } }, { id: 1, legacy: 1 }), undefined);
  const renaming = z.object({ a: z.tuple([z.object({ id: z.int() })]) }).transform(({ a }) => ({ b: a }));
  assert.equal(await unknownField(t, renaming, { a: [{ id: 1, gift: true }] }), "data.a.*.gift");
});

test("the keys of a record schema are not taken for fields", async (t) => {
  const schema = z.object({
    lines: z
      .lazy(() =>
        z.record(z.string(), z.object({ item: z.object({ id: z.int() }) })),
      )
      .optional(),
    counts: z
      .record(z.string(), z.int())
      .transform((counts) =>
        Object.fromEntries(
          Object.entries(counts).filter(([, count]) => count > 0),
        ),
      ),
  });
  const line = { item: { id: 1, gift: true } };
  const data = { lines: { ada: line, bob: line }, counts: { ada: 0, bob: 1 } };
  assert.equal(await unknownField(t, schema, data), "data.lines.*.item.gift");
  assert.equal(
    await unknownField(t, schema, { counts: data.counts }),
    undefined,
  );
});

test("a task from any sender gets the worker's attempts", async (t) => {
  const { broker, app } = await setUp(t);
  const fail = app.queue("tasks", { maxAttempts: 3 }).task("fail");
  fail.work(() => new Error("down"));
  await broker.app().task("fail", { maxAttempts: 9 }).sendMany([{}]);
  const runs = await broker.drain(app, { advance: "1m" });
  assert.deepEqual(
    runs.map((run) => `${run.task} ${run.outcome}`),
    ["fail nack", "fail nack", "fail reject"],
  );

  // These failures stand for the ones that the broker charges after a worker's death.
  await fail.send({});
  for (let count = 0; count < 3; count++) {
    const { messages } = /** @type {any} */ (
      await app.request("POST", `${RUN}/take`, {})
    );
    await app.request("POST", `${RUN}/settle`, [
      { receipt: messages[0].receipt, outcome: "nack", delay_ms: 0 },
    ]);
  }
  assert.deepEqual(
    (await collect(fail.deadLetters())).map(
      ({ reason, attempts }) => `${reason} ${attempts}`,
    ),
    ["max_attempts 3", "max_attempts 3"],
  );
});

test("each task has its own idempotency keys", async (t) => {
  const { broker, app } = await setUp(t);
  const [mail, chain, keys] = [
    app.task("mail"),
    app.task("chain"),
    /** @type {(string | undefined)[]} */ ([]),
  ];
  const options = { idempotencyKey: "7" };
  mail.work((job) => keys.push(job.idempotencyKey));
  chain.work((job) => job.sendOnAck(mail, {}, options));
  const sent = await Promise.all(
    [mail, chain, mail].map((task) => task.send({}, options)),
  );
  assert.deepEqual(
    sent.map((one) => one.duplicate),
    [false, false, true],
  );
  assert.deepEqual(
    [(await broker.drain(app)).map((run) => run.task), keys],
    [["mail", "chain"], ["7"]],
  );

  // A generated key serves to repeat the send.
  await mail.send({});
  await broker.drain(app);
  assert.equal(
    (await mail.send({}, { idempotencyKey: keys[1] })).duplicate,
    true,
  );

  const query = t.mock.fn(async () => ({}));
  await mail.send({}, { ...options, outbox: { query } });
  assert.match(JSON.stringify(query.mock.calls[0]?.arguments), /7@mail/);
});

test("each task warns once of data that would arrive in another form", async () => {
  const warnings = /** @type {string[]} */ ([]);
  const app = new Millpond({ logger: { warn: (text) => warnings.push(text) } });
  record(app);
  for (const name of ["a", "b", "a"])
    await app.task(name).send({ at: new Date() });
  assert.deepEqual(
    warnings.map((text) => /task (\w+): data.at is a Date/.exec(text)?.[1]),
    ["a", "b"],
  );
});

test("the tasks of a queue share a worker, and a new one starts after a stop", async (t) => {
  const { broker, app } = await setUp(t);
  const [a, b] = [app.task("a"), app.task("b")];
  const worker = a.work(() => {});
  assert.equal(
    b.work(() => {}),
    worker,
  );
  await worker.stop();
  a.work(() => {});
  await a.send({});
  assert.equal((await broker.drain(app))[0]?.outcome, "ack");
});

test("a recorder takes every kind of send, and applies no rule of the queue", async () => {
  const { app, recorder } = recorded();
  const first = app.task("first", { schema: Id.refine(async () => true) });
  const dates = app.topic("dates", z.coerce.date());
  const seen = /** @type {unknown[]} */ ([]);
  first.work((job) => {
    seen.push(`${job.data.id} ${job.idempotencyKey}`);
    job.sendOnAck(dates, new Date(job.data.id));
  });
  dates.work("a", (job) => seen.push(job.data));

  const options = {
    key: "k",
    priority: 9,
    idempotencyKey: "same",
    headers: { tenant: "acme" },
  };
  const later = { ...options, delay: "1m" };
  await first.send({ id: 1 }, later);
  const repeated = await first.send({ id: 2 }, later);
  assert.deepEqual(
    { ...repeated },
    { offset: 1, duplicate: false, id: repeated.id },
  );
  await app.topic("elsewhere").send("no handler");
  const outbox = {
    query: () => assert.fail("the recorder has used the database"),
  };
  await first.sendMany([{ id: 3 }], () => ({}), { outbox });
  await assert.rejects(
    first.sendMany([{ id: 4 }, { id: 0.5 }], { outbox }),
    /could not decode/,
  );
  await assert.rejects(
    first.send({ id: 4 }, /** @type {any} */ ({ outbox, ttl: 5 })),
    /no column for ttl/,
  );

  const expected = {
    topic: "tasks",
    task: "first",
    data: { id: 1 },
    delayMs: 60_000,
    outbox: false,
    ...options,
  };
  assert.deepEqual(
    [recorder.sent[0], recorder.sent[3]?.outbox, seen],
    [expected, true, []],
  );
  assert.equal((await recorder.run()).length, 6);
  assert.deepEqual(seen, [
    "1 same",
    "2 same",
    "3 undefined",
    new Date(1),
    new Date(2),
    new Date(3),
  ]);
  assert.deepEqual(
    [recorder.sent.at(-1)?.data, await recorder.run()],
    [new Date(3), []],
  );
});

test("a recorder shows a coalesce key and a debounce as they were given", async () => {
  const { app, recorder } = recorded();
  await app.task("save").send({}, { coalesceKey: "doc-7", debounce: "5s" });
  assert.deepEqual(
    [recorder.sent[0]?.coalesceKey, recorder.sent[0]?.debounceMs],
    ["doc-7", 5000],
  );
});

test("a recorder throws a failure, and refuses what needs a broker", async () => {
  const { app, recorder } = recorded();
  const count = app.task("count", { schema: Id });
  count.work((job) => {
    job.sendOnAck(count, { id: job.data.id + 1 });
    if (job.data.id === 0) throw new Error("zero");
  });
  await count.sendMany([{ id: 0 }, { id: 1 }]);
  await assert.rejects(recorder.run(), /zero/);
  assert.deepEqual(recorder.calls(count), [{ id: 0 }, { id: 1 }]);
  await assert.rejects(recorder.run({ maxJobs: 5 }), /after 5 jobs/);

  recorder.clear();
  app.topic("orders").work("eu", { filter: ["region=eu"] }, () => {});
  await app.topic("orders").send(1);
  await assert.rejects(recorder.run(), /has a filter/);
  recorder.stop();
  await assert.rejects(recorder.run(), /stopped/);

  const job = exampleJob(1);
  job.sendOnAck(count, { id: 1 });
  assert.deepEqual(job.sent, [
    { topic: "tasks", task: "count", data: { id: 1 }, options: {} },
  ]);
});

test("a test without a broker costs under 5 ms", async (t) => {
  const { app } = recorded();
  const tasks = Array.from({ length: 50 }, (_, kind) =>
    app.task(`kind-${kind}`, { schema: Id }),
  );
  for (const task of tasks) task.work(() => {});
  const [count, before] = [200, process.cpuUsage()];
  for (let index = 0; index < count; index++) {
    const recorder = record(app);
    await tasks[7].send({ id: 1 });
    assert.equal((await recorder.run()).length, 1);
    recorder.stop();
  }
  const { user, system } = process.cpuUsage(before);
  const ms = (user + system) / 1000 / count;
  t.diagnostic(`${ms.toFixed(2)} ms`);
  assert.ok(ms < 5);
});

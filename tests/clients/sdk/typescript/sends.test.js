// What a send reports, and the warnings of calls that do less than they seem to.
import assert from "node:assert/strict";
import { test } from "node:test";

import { Millpond, Reject, SendManyError } from "millpond";
import { Millpond as FetchMillpond } from "millpond/fetch";
import { record } from "millpond/testing";

import { setUp, until } from "./support.js";

/** @import { SendOptions } from "millpond" */

const numbers = (/** @type {number} */ count) => Array.from({ length: count }, (_, n) => ({ n }));

for (const source of ["array", "iterator"]) {
  test(`repeating the failures of sendMany stores every value of an ${source}`, async (t) => {
    const { app } = await setUp(t, "manual", { sendTimeout: "3s" });
    const [mail, users] = [app.queue("tasks", { topic: { maxMessages: 1000 } }).task("mail"), numbers(2500)];
    const error = await mail.sendMany(source === "array" ? users : users.values()).catch((thrown) => thrown);
    assert.ok(error instanceof SendManyError);
    assert.match(error.message, /^1500 of 2500 messages failed/);
    assert.match(String(error.results.at(-1)), /was not sent/);
    await app.request("PATCH", "/v1/topics/tasks", { max_messages: 10_000 });
    await mail.sendMany(users.filter((_, index) => error.results[index] instanceof Error));
    assert.equal(await mail.countJobs(), 2500);
  });
}

test("the error of a source says what sendMany has stored", async (t) => {
  const { orders } = await setUp(t);
  /** @type {(thrown: unknown) => Promise<any>} */
  const failWith = (thrown) => {
    const rows = function* () {
      yield* [1, 2];
      throw thrown;
    };
    return orders.sendMany(rows()).catch((error) => error);
  };
  const malformed = new SyntaxError("line 3 is malformed");
  const [same, wrapped] = [await failWith(malformed), await failWith("no such line")];
  assert.deepEqual([same === malformed, wrapped.cause], [true, "no such line"]);
  const offsets = [...same.results, ...wrapped.results].map(({ offset }) => offset);
  assert.deepEqual(offsets, [0, 1, 2, 3]);
});

test("close waits for every batch of sendMany", async (t) => {
  const { app, orders } = await setUp(t);
  const sending = orders.sendMany(numbers(2500));
  await app.close();
  assert.equal((await sending).length, 2500);
});

test("the repeat of a send with the caller's key has the same send ID, which no handler sees", async (t) => {
  const { broker, app, orders } = await setUp(t);
  /** @type {string[]} */
  const bodies = [];
  /** @type {typeof fetch} */
  const lossy = async (url, init) => {
    const response = await fetch(url, init);
    if (String(url).endsWith("/batch") && bodies.push(String(init?.body)) === 1) throw new Error("connection reset");
    return response;
  };
  const edge = new FetchMillpond({ api: broker.api, fetch: lossy }).topic("orders");
  await orders.declare();
  await edge.send(1, { idempotencyKey: "7", unique: true, headers: { "millpond-send-id": "forwarded" } });
  await edge.send(1, { idempotencyKey: "7", unique: true });
  await edge.send(2);
  const [first, repeat, second, keyless] = bodies.map((body) => JSON.parse(body)[0].header_list);
  assert.match(JSON.stringify(first), /^\[\{"name":"millpond-send-id","value":"[\da-f-]{36}"\}\]$/);
  assert.deepEqual([repeat, keyless], [first, undefined]);
  assert.notDeepEqual(second, first);
  orders.work("billing", (job) => assert.deepEqual(job.headers, {}));
  const outcomes = (await broker.drain(app)).map(({ outcome }) => outcome);
  assert.deepEqual(outcomes, ["ack", "ack"]);
});

test("a recorder refuses the same sends as a broker", async (t) => {
  const { app } = await setUp(t);
  const headers = (/** @type {number} */ count) => Object.fromEntries(numbers(count).map(({ n }) => [`h${n}`, ""]));
  /** @type {[accepted: SendOptions, refused: SendOptions][]} */
  const pairs = [
    [{ delay: "366d" }, { delay: "366d1ms" }],
    [{ ttl: "30d" }, { ttl: "30d1ms" }],
    [
      { delay: 1000, ttl: 1001 },
      { delay: 1000, ttl: 1000 },
    ],
    [
      { coalesceKey: "a", debounce: 1000, ttl: 1001 },
      { coalesceKey: "b", debounce: 1000, ttl: 1000 },
    ],
    [{ priority: 9 }, { priority: 10 }],
    [{ priority: 0 }, { priority: 0.5 }],
    [{ maxAttempts: 1 }, { maxAttempts: 0 }],
    [{ maxAttempts: 65_535 }, { maxAttempts: 65_536 }],
    [{ backoffInitial: 1 }, { backoffInitial: 0 }],
    [{ backoffInitial: "30d" }, { backoffInitial: "31d" }],
    [{ key: "é".repeat(512) }, { key: new Uint8Array(1025) }],
    [{ idempotencyKey: "k".repeat(200) }, { idempotencyKey: "k".repeat(201) }],
    [{ idempotencyKey: "k", headers: headers(255) }, { idempotencyKey: "" }],
    [{ headers: { "mp-priority": "7" } }, { headers: { "mp-priority": "high" } }],
    [{ headers: { tenant: "a" } }, { headers: { "mp-tenant": "a" } }],
    [{ headers: { "mp-coalesce-key": "a" } }, { headers: { "mp-idempotency-key": "a" } }],
    [{ headers: headers(255) }, { headers: headers(256) }],
    [{ headers: { a: "x".repeat(1_114_045) } }, { headers: { a: "x".repeat(1_114_046) } }],
  ];
  const group = (/** @type {number} */ queues, /** @type {SendOptions} */ options = {}) => {
    const after = numbers(queues - 1).map(({ n }) => app.queue(`queue-${n}`).task("part").message({}, options));
    return app.task("sum").send({}, { after });
  };
  /** @type {(() => Promise<unknown>)[]} */
  const sends = [
    ...pairs.flat().map((options) => () => app.topic("orders").send(1, options)),
    ...["a.b", "a b"].map((name) => () => app.topic(name).send(1)),
    ...[16, 17].map((queues) => () => group(queues)),
    ...[9, 10].map((priority) => () => group(2, { priority })),
  ];
  for (const where of ["broker", "recorder"]) {
    if (where === "recorder") record(app);
    for (const [index, send] of sends.entries()) {
      const verdict = await send().then(
        () => "accepted",
        (error) => error.class,
      );
      assert.equal(verdict, index % 2 ? "request_fatal" : "accepted", `send ${index} to the ${where}`);
    }
  }
});

test("a recorder lists the calls to a task's other queues", async () => {
  const app = new Millpond();
  const [recorder, notify] = [record(app), app.task("notify", { otherQueues: [app.queue("urgent")] })];
  await notify.send({ n: 1 }, { queue: "urgent" });
  await notify.send({ n: 2 });
  assert.deepEqual(recorder.calls(notify), [{ n: 1 }, { n: 2 }]);
  assert.deepEqual(recorder.calls(notify.inQueue("urgent")), [{ n: 1 }]);
});

test("a part is not sent as the data of another message", async () => {
  const app = new Millpond({ logger: { warn() {} } });
  const [recorder, part] = [record(app), app.task("resize").message({})];
  await assert.rejects(app.topic("mail").sendMany([part]), /is for after/);
  await assert.rejects(app.task("mail").send(part), /is for after/);
  assert.deepEqual(recorder.sent, []);
});

test("an option that the broker would take for an absent one is refused", async (t) => {
  const { broker, app, orders } = await setUp(t);
  orders.work("billing", () => {});
  const numbers = [{ ttl: 0 }, { maxAttempts: NaN }, { maxAttempts: Infinity }, { priority: NaN }];
  for (const wrong of [...numbers, { idempotencyKey: NaN }, { idempotencyKey: null, unique: true }]) {
    await assert.rejects(orders.send(1, Object(wrong)), new RegExp(Object.keys(wrong)[0]));
    await assert.rejects(app.task("mail").send({}, Object(wrong)), new RegExp(Object.keys(wrong)[0]));
  }
  await orders.send(2, Object({ ttl: 1000, maxAttempts: undefined, idempotencyKey: null }));
  assert.deepEqual(
    (await broker.drain(app)).map((run) => run.data),
    [2],
  );
});

test("a redrive warns of the dead jobs for which its queue has no room", async (t) => {
  const { app, broker, warnings } = await setUp(t);
  const sync = app.queue("tasks", { topic: { maxMessages: 2 } }).task("sync");
  sync.work(() => Promise.reject(new Reject("wrong password")));
  for (const count of [2, 1]) await sync.sendMany(numbers(count)).then(() => broker.drain(app));
  warnings.length = 0;
  assert.equal(await sync.redrive(), 2);
  assert.match(warnings.join("\n"), /^millpond: the redrive has left 1 of the dead letters of the task sync dead.*$/);
});

test("removing dead jobs warns of those that the onDead hook has not seen", async (t) => {
  const { app, broker, warnings } = await setUp(t);
  const [queue, task] = [app.queue("tasks"), app.task("export")];
  task.work(() => Promise.reject(new Reject("no such row")));
  const hook = queue.onDead(() => {});
  await task.sendMany(numbers(2)).then(() => broker.drain(app));
  await hook.stop();
  const [first] = await task.sendMany(numbers(3));
  await broker.drain(app);
  warnings.length = 0;
  assert.equal(await queue.removeJobs({ state: "dead", limit: 2 }), 2);
  assert.equal(warnings.length, 0);
  await first?.remove();
  await queue.removeJobs({ state: "dead" });
  const unseen = warnings.map((text) => /had not run for up to (\d+)/.exec(text)?.[1]);
  assert.deepEqual(unseen, ["1", "2"]);
});

test("only includes the onDead hook of a queue that it chooses", async (t) => {
  const { app } = await setUp(t, "real", { only: "videos" });
  /** @type {string[]} */
  const seen = [];
  const task = app.queue("videos").task("transcode");
  task.work(() => Promise.reject(new Reject("no such codec")));
  for (const name of ["videos", "mail"]) await app.queue(name).onDead(() => seen.push(name)).ready;
  await task.send({});
  await until(() => seen.length > 0);
  assert.deepEqual(seen, ["videos"]);
});

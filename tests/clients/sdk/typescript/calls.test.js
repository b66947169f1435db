// Calls and data that once had no effect, or a wrong one, without a word.
import assert from "node:assert/strict";
import { test } from "node:test";
import { runInThisContext } from "node:vm";

import { Millpond, Release, Retry } from "millpond";
import { Millpond as Edge } from "millpond/fetch";
import { z } from "zod";

import { collect, setUp, until } from "./support.js";

const ID = "1234567890123456789";
const RUN = "/v1/topics/tasks/subscriptions/run";

/** @type {(url: string, body: string) => Promise<any>} */
const post = async (url, body) => (await fetch(url, { method: "POST", body })).json();

for (const largeIntegersAsText of [false, true]) {
  test(`a 64-bit integer ${largeIntegersAsText ? "arrives as text by default" : "is reported"}`, async (t) => {
    const { broker, app, warnings } = await setUp(t, "manual", largeIntegersAsText ? {} : { largeIntegersAsText });
    const [ban, user] = [app.task("ban"), largeIntegersAsText ? ID : Number(ID)];
    const plain = { note: `\\" ${ID}`, safe: 2 ** 53 - 1, fraction: 0.1234567890123456 };
    ban.work(() => {});
    await ban.send(plain);
    assert.deepEqual([(await broker.drain(app))[0].data, warnings], [plain, []]);

    const url = `${broker.api}/v1/topics/tasks/messages?header=millpond-task=ban`;
    await post(url, `["millpond-typed", {"user": ${ID}, "on": "2030-01-02"}, {"on": "date"}]`);
    const [listed] = await collect(app.queue("tasks").jobs({ state: "ready" }));
    assert.deepEqual([listed.data, (await broker.drain(app))[0].data], Array(2).fill({ user, on: "2030-01-02" }));

    const job = await ban.send({});
    const [{ receipt }] = (await post(`${broker.api}${RUN}/take`, "{}")).messages;
    await post(`${broker.api}${RUN}/settle`, `[{"receipt": "${receipt}", "outcome": "ack", "result": ${ID}}]`);
    assert.equal(await job.result("1m"), user);
    assert.equal(warnings.filter((text) => text.includes("rounded")).length, largeIntegersAsText ? 0 : 3);
  });
}

test("a number that would arrive as text is refused in data, a result and progress", async (t) => {
  const { broker, app, orders, warnings } = await setUp(t);
  const refusal = /data\.wei is a number beyond 2\^53, and would arrive as text; send it as text/;
  const [plain, checked] = [app.task("plain"), app.task("checked", { schema: z.object({ wei: z.number() }) })];
  for (const wei of [1e18, -(2 ** 53)]) {
    await assert.rejects(orders.send({ wei }), refusal);
    await assert.rejects(plain.send({ wei }), refusal);
    await assert.rejects(checked.send({ wei }), refusal);
  }
  plain.work((job) => (job.progress({ wei: 1e18 }), { wei: 1e18 }));
  const job = await plain.send({});
  await broker.drain(app);
  await assert.rejects(job.result(0), refusal);
  assert.match(warnings.filter((text) => text.includes("progress")).join(), refusal);
});

test("a large number is sent if it arrives as that number", async (t) => {
  const { broker, app, warnings } = await setUp(t);
  const schema = z.object({ wei: z.coerce.number() });
  const [coerced, plain] = [app.task("coerced", { schema, result: schema }), app.task("plain")];
  const rounding = broker.app({ largeIntegersAsText: false });
  const unchecked = rounding.queue("rounding").task("unchecked");
  const jobs = [];
  for (const task of [coerced, plain, unchecked]) task.work(({ data }) => data);
  jobs.push(await coerced.send({ wei: 1e18 }), await plain.send({ wei: 1e21 }), await unchecked.send({ wei: 1e18 }));
  await broker.drain(app);
  await broker.drain(rounding);
  const results = await Promise.all(jobs.map((job) => job.result(0)));
  assert.deepEqual([results, warnings], [[{ wei: 1e18 }, { wei: 1e21 }, { wei: 1e18 }], []]);
});

test("an option that has no effect is reported once, and the call goes on", async (t) => {
  const { broker, app, warnings } = await setUp(t);
  const thrown = [new Retry("busy", Object({ delay: 5 })), new Retry(Object({ after: 5 })), new Release(Object(5))];
  const flaky = app.task("flaky");
  flaky.work((job) => Object(job).extend("1h") ?? thrown.shift());
  await flaky.send({});
  await broker.drain(app, Object({ advance: "1h", until: 1 }));
  const job = await flaky.send({}, { priority: 9 });
  await until(() => warnings.join().includes("priority"));
  assert.ok((await job.cancel(Object({ force: true }))) && (await job.cancel(Object({ force: true }))));
  await job.wait("1m", new AbortController());
  assert.doesNotMatch(warnings.join(), /wait ignores/);
  await job.wait("1m", Object(new AbortController().signal));
  assert.deepEqual(
    warnings.flatMap((text) => /\S+ ignores (its )?\w+/.exec(text)?.[0] ?? []),
    [
      "drain ignores until",
      "job.extend ignores its argument",
      "Retry ignores delay",
      "Retry ignores its options",
      "Release ignores its options",
      "tasks ignores priority",
      "cancel ignores force",
      "wait ignores its options",
    ],
  );
});

test("a declaration that no worker carries out is reported, and a late one of a worker applies", async (t) => {
  const { broker, app, warnings } = await setUp(t, "real");
  const logger = { warn: (/** @type {string} */ text) => warnings.push(text) };
  await app.queue("videos").task("encode").send({});
  app.queue("unused");
  app.task("shared").schedule("known", { every: "1h" });
  await app.task("shared").work(() => {}).ready;
  const script = broker.app({ startWorkers: true, logger });
  const ofScript = script.task("shared");
  for (const name of ["known", "own"]) ofScript.schedule(name, { every: "1h" });
  const named = () => new Set(warnings.flatMap((text) => /the (schedule|queue) \S+/.exec(text)?.[0] ?? []));
  new Edge({ api: broker.api, logger }).task("shared", { every: "1h" }).schedule("edge", { every: "1h" });
  app.queue("tasks", { topic: { maxMessages: 77 } });
  await until(async () => Object(await app.request("GET", "/v1/topics/tasks")).config.max_messages === 77);
  await until(() => named().size >= 3);
  assert.deepEqual(named(), new Set(["the schedule own", "the schedule edge", "the queue videos"]));
});

for (const change of ["its source", "its client and its source", "only an import"]) {
  test(`a hot reload that changes ${change} runs the new code`, async (t) => {
    const { broker, app, orders } = await setUp(t, "real");
    if (change === "only an import") process.env.NODE_ENV = "development";
    t.after(() => delete process.env.NODE_ENV);
    /** @type {number[]} */
    const ran = [];
    /** @type {(version: number) => import("millpond").Worker[]} */
    const load = (version) => {
      const source = `(app, run) => [
        app.topic("orders").work("billing", run),
        app.queue("tasks").onDead(run),
        app.task("greet").work(run),
      ] // ${change.includes("source") && version}`;
      const client = change.includes("client") ? broker.app({ startWorkers: true }) : app;
      return runInThisContext(source, { filename: "jobs.js" })(client, () => void ran.push(version));
    };
    const old = load(1);
    await Promise.all(old.map(({ ready }) => ready));
    const fresh = load(2);
    await Promise.all([orders.sendMany([1, 2]), app.task("greet").sendMany([{}, {}])]);
    await until(() => ran.length === 4);
    assert.deepEqual(ran, [2, 2, 2, 2]);
    await Promise.all(old.filter((worker) => !fresh.includes(worker)).map(({ done }) => done));
  });
}

test("a second handler is no reload in production, without a change, or from another line", async (t) => {
  const { app } = await setUp(t);
  t.after(() => delete process.env.NODE_ENV);
  const load = (/** @type {string} */ name, version = 0) =>
    runInThisContext(`(task) => task.work(() => {}) // ${version}`, { filename: "jobs.js" })(app.task(name));
  for (const [version, mode] of ["test", "production"].entries()) {
    await load((process.env.NODE_ENV = mode)).ready;
    assert.throws(() => load(mode, version), /already has a handler/);
  }
  process.env.NODE_ENV = "development";
  const wrapper = () => app.task("wrapped").work(() => {});
  await wrapper().ready;
  assert.throws(() => wrapper(), /already has a handler/);
});

test("a ca without TLS gets a warning, for each cluster", () => {
  const named = /** @type {unknown[]} */ ([]);
  const [plain, secure] = ["http", "https"].map((scheme) => ({ api: `${scheme}://127.0.0.1:1`, ca: "ca.pem" }));
  const warn = (/** @type {string} */ text) => named.push(/ca has no effect.* cluster (\w+)/.exec(text)?.[1]);
  new Millpond({ ...plain, clusters: { eu: plain, us: secure }, logger: { warn } });
  assert.deepEqual(named, ["default", "eu"]);
});

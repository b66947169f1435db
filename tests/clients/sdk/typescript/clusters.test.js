// The options, the outbox and the test tools of an application on several clusters.
import assert from "node:assert/strict";
import { test } from "node:test";

import { Millpond } from "millpond";
import { Millpond as FetchMillpond } from "millpond/fetch";
import { record, startBroker } from "millpond/testing";

import { setUp } from "./support.js";

const NOWHERE = "http://127.0.0.1:1";

test("mistakes are refused before any request", async () => {
  /** @type {[any, RegExp][]} */
  const mistakes = [
    [["eu"], /must be an object/],
    [{ eu: NOWHERE }, /must be an object/],
    [{ EU: {} }, /a cluster's name is/],
    [{ default: {} }, /choose another name/],
    [{ eu: { url: "" } }, /not an option of a cluster/],
    [{ eu: { outboxTable: "public.millpond_outbox" } }, /cannot share the outbox table/],
    [{ eu: { outboxTable: "far" }, us: { outboxTable: "far" } }, /cannot share the outbox table/],
  ];
  for (const [clusters, problem] of mistakes) assert.throws(() => new Millpond({ clusters }), problem);
  const app = new Millpond({ clusters: { eu: {} } });
  assert.throws(() => app.topic("orders", undefined, { cluster: "ue" }), /no cluster "ue", only default, eu/);
  app.queue("mail");
  assert.throws(() => app.queue("mail", { cluster: "eu" }), /mail is already on the cluster default/);
  app.topic("shop.orders", undefined, { cluster: "eu" });
  for (const name of ["shop.orders", "shop.orders.billing.dead"]) {
    await assert.rejects(app.topic(name).send(1), /set MILLPOND_CLUSTER_EU_API/);
  }
  app.topic("refunds.billing.dead");
  const late = () => app.topic("refunds", undefined, { cluster: "eu" });
  assert.throws(late, /refunds\.billing\.dead is already on the cluster default/);
});

test("each cluster has its own outbox table", async () => {
  const app = new Millpond({ clusters: { eu: { outboxTable: "outbox_eu" }, us: {} } });
  /** @type {string[]} */
  const tables = [];
  const outbox = { query: async (/** @type {string} */ text) => tables.push(text.split('"')[1]) };
  await app.topic("orders").send(1, { outbox });
  await app.queue("mail", { cluster: "eu" }).task("welcome").send({}, { outbox });
  const reports = app.topic("reports", undefined, { cluster: "us" });
  await assert.rejects(reports.send(1, { outbox }), /the cluster us has no outbox.*give it an outboxTable/);
  assert.deepEqual(tables, ["millpond_outbox", "outbox_eu"]);
  record(app);
  await assert.rejects(reports.send(1, { outbox }), /the cluster us has no outbox/);
});

test("drain and the recorder serve every cluster, and refuse an ack across two", async (t) => {
  const { broker, app, orders } = await setUp(t, "manual", { clusters: { eu: { api: NOWHERE } } });
  const mail = app.topic("mail", undefined, { cluster: "eu" });
  orders.work("run", (job) => mail.send(job.data));
  mail.work("run", { maxAttempts: 1 }, (job) => job.data && job.sendOnAck(orders, 1));
  await orders.send(0);
  assert.deepEqual(
    (await broker.drain(app)).map(({ topic, outcome }) => `${topic} ${outcome}`),
    ["orders ack", "mail ack"],
  );
  await mail.send(1);
  assert.match(String((await broker.drain(app))[0].error), /put both on one cluster/);

  const recorder = record(app);
  await orders.send(0);
  assert.equal((await recorder.run()).length, 2);
  await mail.send(1);
  await assert.rejects(recorder.run(), /put both on one cluster/);
});

test("the fetch client sends and requests where it is told", async (t) => {
  const broker = await startBroker();
  t.after(() => broker.stop());
  const app = new FetchMillpond({ api: NOWHERE, sendTimeout: "20s", clusters: { eu: { api: broker.api } } });
  await app.queue("mail", { cluster: "eu" }).task("welcome").send({});
  await app.topic("orders", undefined, { cluster: "eu" }).send(1);
  /** @type {unknown[]} */
  const topics = await app.request("GET", "/v1/topics", undefined, { cluster: "eu" });
  assert.equal(topics.length, 2);
});

test("a schedule on a cluster without a handler is reported", async () => {
  /** @type {string[]} */
  const warnings = [];
  const logger = { warn: (/** @type {string} */ message) => warnings.push(message) };
  const app = new Millpond({ api: NOWHERE, clusters: { eu: {} }, logger, stopOnSignal: false });
  app.queue("mail", { cluster: "eu" }).task("digest").schedule("daily", { cron: "0 6 * * *" });
  app.task("clean").schedule("nightly", { cron: "0 3 * * *" });
  await app
    .task("clean")
    .work(() => undefined)
    .stop();
  assert.deepEqual(
    warnings.filter((text) => text.includes("schedule")),
    ["millpond: the schedule daily is not declared while no handler is on the cluster eu"],
  );
});

test("drain and the recorder run each job of a queue with several homes once", async (t) => {
  const { broker, app } = await setUp(t, "manual", { clusters: { eu: { api: NOWHERE } } });
  const queue = app.queue("mail", { cluster: "eu", alsoOn: ["default"] });
  const welcome = queue.task("welcome");
  welcome.work(() => 7);
  await welcome.send({});
  assert.equal((await broker.drain(app)).length, 1);
  assert.equal((await queue.counts()).succeeded, 1);

  const recorder = record(app);
  const { id } = await welcome.send({});
  await welcome.pause();
  assert.deepEqual([(await recorder.run()).length, recorder.controls.length], [1, 1]);
  assert.equal(await welcome.handle(id).result("60s"), 7);
});

test("the worker of several homes is ready with one of them, and ends as a whole", async (t) => {
  const broker = await startBroker();
  const options = { api: NOWHERE, clusters: { eu: { api: broker.api } }, logger: { warn() {} }, stopOnSignal: false };
  const app = new Millpond(options);
  t.after(() => app.close().then(() => broker.stop()));
  const worker = app.topic("orders", undefined, { alsoOn: ["eu"] }).work("run", () => undefined);
  await worker.ready;
  const sender = broker.app().topic("orders");
  await sender.handle(await sender.send(1)).wait("60s");
  await worker.stop();
  await worker.done;
  assert.equal(worker.stats.acked, 1);
  await assert.rejects(app.topic("orders").work("no name", () => undefined).ready, { status: 400 });
});

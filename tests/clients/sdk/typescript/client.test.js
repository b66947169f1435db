// Formats, the checks of options, and the entry point `millpond/fetch`.
import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { createRequire } from "node:module";
import { test } from "node:test";

import { bytes, Millpond, MillpondError, Reject, Retry, SendManyError, text } from "millpond";
import { Millpond as FetchMillpond } from "millpond/fetch";
import { z } from "zod";

import { block, collect, setUp } from "./support.js";

/** @type {(app: Millpond, path: string) => Promise<any>} */
const get = (app, path) => app.request("GET", path);

test("a schema validates and converts each payload", async (t) => {
  const { broker, app } = await setUp(t);
  const orders = app.topic("orders", z.object({ id: z.number(), note: z.string().default("none") }));
  orders.work("billing", (job) => job.data.note.toUpperCase());
  await app.topic("orders", text).sendMany(['{"id": 1}', '{"id": "two"}', "{"]);
  await app.topic("orders", bytes).send(Uint8Array.of(0x22, 0xff, 0x22));
  const [valid] = await broker.drain(app, { advance: "1d" });
  assert.deepEqual([valid.outcome, valid.data], ["ack", { id: 1, note: "none" }]);
  const dead = await collect(orders.deadLetters("billing"));
  assert.deepEqual(
    dead.map(({ reason }) => reason),
    ["undecodable", "undecodable", "undecodable"],
  );
  assert.equal((await get(app, "/v1/topics/orders/subscriptions/billing/dead/export")).length, 3);
  assert.match(dead[0].error, /^id: .*expected number/);
  await assert.rejects(dead[1].decode(), SyntaxError);
});

test("a client refuses an option that it would ignore", () => {
  const options = { api: "http://127.0.0.1:1", url: "http://127.0.0.1:2" };
  assert.throws(() => new Millpond(options), /url is not an option/);
  assert.throws(() => new FetchMillpond(options), /url is not an option/);
});

test("a send refuses what it would store without its content", async (t) => {
  const { orders } = await setUp(t);
  for (const value of [Promise.resolve(1), new Map([[1, 2]]), { ids: new Set([1]) }]) {
    await assert.rejects(orders.send(value), /cannot send a (Promise|Map|Set) as JSON/);
  }
  for (const headers of /** @type {any[]} */ ([new Map([["a", "b"]]), new Headers({ a: "b" }), [["a", "b"]]])) {
    await assert.rejects(orders.send(1, { headers }), /headers must be a plain object/);
  }
  await assert.rejects(orders.sendMany("abc"), /not one string/);
  assert.equal((await orders.send({ empty: {}, text: "{}", none: null })).offset, 0);
});

test("every setting has a name and a form that the broker takes", async (t) => {
  const { broker, app, warnings } = await setUp(t);
  /** @type {Required<import("millpond").TopicOptions>} */
  const topic = {
    ...{ description: "d", retention: "1d", ttl: "2d", maxBytes: "1GiB", maxMessages: 99, onLimit: "drop" },
    ...{ idempotencyWindow: 60_000, uniqueMax: "1.5h", history: "2d", dropUnsubscribed: true },
  };
  /** @type {Required<Omit<import("millpond").SubscriptionOptions, "backoff">>} */
  const subscription = {
    ...{ description: "d", from: "latest", maxAttempts: 3, maxDeliveries: 9, maxAge: "1d", dropExpired: true },
    ...{ deadLetter: "failed", backoffInitial: 500, backoffMultiplier: 3, backoffMax: "1h", jitter: "full" },
    ...{ lease: 5000, processingTimeout: "1m", maxInFlight: 50, maxRetrying: 0, rate: 100, burst: 5 },
    ...{ breakerAfter: 4, breakerCode: [503], breakerProbe: 1000, breakerMax: "1h", filter: ["region=eu"] },
    ...{ order: "key", onKeyDead: "block", fair: false, maxInFlightPerKey: 0, priorities: false },
    ...{ ratePerKey: "10/min", burstPerKey: 3, expireAfter: 600_000 },
  };
  app.topic("orders", undefined, topic).work("billing", subscription, () => {});
  await broker.drain(app);
  const { config, rules } = await get(app, "/v1/topics/orders/subscriptions/billing");
  assert.deepEqual([config.lease_ms, rules.rate_per_hour, rules.order_by_key], [5000, 360_000, true]);
  assert.deepEqual([rules.rate_per_key_per_hour, rules.burst_per_key, rules.expire_after_ms], [600, 3, 600_000]);
  assert.equal((await get(app, "/v1/topics/orders")).rules.unique_max_ms, 5_400_000);
  assert.deepEqual(warnings, []);

  await app.topic("orders", undefined, { ...topic, maxMessages: 5 }).declare();
  assert.match(warnings.join(), /max_messages is 99, not 5/);
});

test("a topic that says how long finished messages stay gets no default history", async (t) => {
  const { app } = await setUp(t);
  for (const [name, settings] of Object.entries({ off: { history: 0 }, replayed: { retention: "1m" } })) {
    await app.topic(name, undefined, settings).declare();
    assert.equal((await get(app, `/v1/topics/${name}`)).rules.history_ms, null);
  }
});

test("a bad option is refused before any request", async () => {
  const orders = new Millpond({ api: "http://127.0.0.1:1", startWorkers: false }).topic("orders");
  await assert.rejects(orders.send(1, { delay: "5" }), /delay is "5", but must be/);
  await assert.rejects(orders.send(1, Object({ attempts: 3 })), /attempts is not an option/);
  await assert.rejects(orders.send(1, { unique: true }), /needs an idempotencyKey/);
  await assert.rejects(orders.send(1, { key: "\ud83d" }), /half a surrogate pair/);
  await assert.rejects(orders.send(1, { headers: Object({ n: 1 }) }), /the header n must be a string/);
  await assert.rejects(orders.send("é".repeat(9 << 20)), /the limit is \d+; store large data elsewhere/);
  await assert.rejects(orders.sendMany([1, 2], Object({ idempotencyKey: "k" })), /cannot share/);
  assert.throws(() => orders.work("billing", { concurrency: 0 }, () => {}), /from 1 to 10000/);
  assert.throws(() => new Retry("busy", { after: "31d" }), /the limit is/);
  assert.throws(() => new Reject("no", { code: -1 }), /whole number/);
  assert.throws(() => new Millpond({ api: "millpond://127.0.0.1:7400" }), /not the URL of a broker's HTTP API/);
  assert.throws(() => new Millpond({ token: "mp_a mp_b" }), /^MillpondError: the option token .* starts with mp_$/);
});

test("sendMany stops reading its values when the broker is unreachable", async () => {
  const orders = new Millpond({ api: "http://127.0.0.1:1", sendTimeout: 0 }).topic("orders");
  const endless = (function* () {
    for (;;) yield 1;
  })();
  const error = await orders.sendMany(endless).catch((error) => error);
  assert.ok(error instanceof SendManyError && error.cause instanceof MillpondError);
  assert.deepEqual([error.results.length, error.cause.class], [1000, "retriable"]);
});

test("a send survives an event loop that is blocked for longer than its timeout", async (t) => {
  const { orders } = await setUp(t, "manual", { sendTimeout: "6s" });
  await orders.send(0);
  const sent = orders.send(1);
  await new Promise(setImmediate);
  block(6500);
  assert.deepEqual(await sent, { offset: 1, duplicate: false });
});

test("a proxy's error, a cut response and silence leave a send's outcome unknown", async (t) => {
  const server = createServer(({ url = "" }, response) => {
    if (url.startsWith("/proxy/v1/")) response.writeHead(502).end("<html>");
    if (url.startsWith("/cut/v1/"))
      response.writeHead(200, { "content-length": 9 }).write("{", () => response.destroy());
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close());
  // On a stalled machine any of them can time out.
  for (const [prefix, message] of Object.entries({
    proxy: /502: <html>|silent/,
    cut: /no response/,
    silent: /silent/,
  })) {
    const api = `http://127.0.0.1:${Object(server.address()).port}/${prefix}/`;
    const sent = new Millpond({ api, sendTimeout: 0 }).topic("orders").send(1);
    await assert.rejects(sent, { message, class: "ambiguous", idempotencyKey: /^[\da-f-]{36}$/ });
  }
});

test("a job that copies its headers does not copy its idempotency key", async (t) => {
  const { broker, app, orders } = await setUp(t);
  orders.work(
    "billing",
    (job) => job.idempotencyKey === "first" && job.sendOnAck(orders, "copy", { headers: job.headers }),
  );
  await orders.send("first", { idempotencyKey: "first" });
  assert.deepEqual(
    (await broker.drain(app)).map((run) => run.data),
    ["first", "copy"],
  );
});

test("the ES build recognizes an outcome from the CommonJS build", async (t) => {
  const { broker, app, orders } = await setUp(t);
  const Other = createRequire(import.meta.url)("millpond").Reject;
  assert.notEqual(Other, Reject);
  orders.work("billing", () => Promise.reject(new Other("no")));
  await orders.send(1);
  assert.equal((await broker.drain(app))[0].outcome, "reject");
});

test("the fetch client skips a dead URL, and stores a message once although its response is lost", async (t) => {
  const { broker, app } = await setUp(t);
  let lost = 0;
  const client = new FetchMillpond({
    api: ["http://127.0.0.1:2", broker.api],
    async fetch(url, request) {
      const response = await fetch(url, request);
      if (response.ok && String(url).endsWith("/batch") && lost++ === 0) throw new TypeError("fetch failed");
      return response;
    },
  });
  assert.deepEqual(await client.topic("orders").send({ id: 7 }), { offset: 0, duplicate: false });
  assert.deepEqual([lost, (await get(app, "/v1/topics/orders")).next_offset], [2, 1]);
});

// A worker's registration, the policies and controls of tasks, reserved slots, and brokers that do not know tasks.
import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer, request as forward } from "node:http";
import { hostname } from "node:os";
import { buffer } from "node:stream/consumers";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { isUnreachable, Millpond, Reject, Retry } from "millpond";
import { Millpond as Edge } from "millpond/fetch";
import { record, startBroker } from "millpond/testing";

import { collect, setUp, until } from "./support.js";

/** @import { TestContext } from "node:test" */
/** @import { MillpondOptions } from "millpond" */

const RUN = "/v1/topics/tasks/subscriptions/run";

/** @type {(app: Millpond, path: string) => Promise<any>} */
const get = (app, path) => app.request("GET", path);
/** @type {(app: Millpond, task: string) => Promise<any>} */
const statusOf = async (app, task) => (await get(app, `/v1/tasks?task=${task}`)).tasks[0];
/** @type {(runs: { outcome: string }[]) => string[]} */
const outcomes = (runs) => runs.map((run) => run.outcome);
const refused = () => Object.assign(new Error("connect ECONNREFUSED"), { code: "ECONNREFUSED" });

function collector() {
  const [warnings, errors] = /** @type {string[][]} */ ([[], []]);
  const logger = {
    warn: (/** @type {string} */ text) => void warnings.push(text),
    error: (/** @type {string} */ text) => void errors.push(text),
  };
  return { warnings, errors, logger };
}

/**
 * Starts a broker, and a client that reaches it through a proxy.
 * @param {TestContext} t
 * @param {"current" | "blocking" | "hanging" | "failing"} mode How the proxy treats registrations and heartbeats.
 * @param {MillpondOptions} options
 */
async function behindProxy(t, mode, options = {}) {
  const broker = await startBroker({ clock: "real" });
  const proxy = { mode, requests: /** @type {{ path: string, body: any }[]} */ ([]) };
  const server = createServer(async (request, response) => {
    const [path, bytes] = [request.url ?? "", await buffer(request)];
    /** @type {(status: number, json: object) => void} */
    const respond = (status, json) => void response.writeHead(status).end(JSON.stringify(json));
    proxy.requests.push({ path, body: JSON.parse(String(bytes) || "null") });
    if (path === "/v1/workers" && proxy.mode === "hanging") return;
    if (path === "/v1/workers" && proxy.mode === "failing") return respond(502, {});
    if (/^\/v1\/(workers|declare)$/.test(path) && proxy.mode === "blocking") return respond(403, {});
    const { method, headers } = request;
    const upstream = forward(broker.api + path, { method, headers }, (reply) =>
      reply.pipe(response.writeHead(reply.statusCode ?? 502, reply.headers)),
    );
    response.on("close", () => upstream.destroy());
    upstream.on("error", () => response.destroy()).end(bytes);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  const api = `http://127.0.0.1:${Object(server.address()).port}`;
  t.after(async () => {
    await broker.stop();
    server.close().closeAllConnections();
  });
  const { logger, ...logs } = collector();
  /** @type {(path: string) => any[]} */
  const bodies = (path) => proxy.requests.filter((one) => one.path === path).map(({ body }) => body);
  const app = broker.app({ api, logger, startWorkers: true, ...options });
  const restartAs = (/** @type {typeof mode} */ next) => {
    proxy.mode = next;
    server.closeAllConnections();
  };
  return { broker, app, admin: broker.app(), proxy, bodies, restartAs, ...logs };
}

/** Returns a handler whose jobs run until `open` is called. */
function gate() {
  let open = () => {};
  const opened = new Promise((resolve) => (open = () => resolve(undefined)));
  const state = { open, started: 0, handler: () => (state.started++, opened) };
  return state;
}

test("bad policies and limits are refused", async () => {
  const app = /** @type {any} */ (new Millpond({ api: "http://127.0.0.1:1", startWorkers: false }));
  for (const rate of [5, 0.5, "10/s", "100 per minute", "1/10s", "2/d", "7"]) app.task("a", { rate, burst: 3 });
  for (const rate of [0, -1, NaN, "", "fast", "10/fortnight", "1/0s", "1/2d", "2000000/s", {}]) {
    assert.throws(() => app.task("a", { rate }), /^RangeError: rate is .*"10\/s"/);
  }
  const task = app.task("a");
  /** @type {[RegExp, () => unknown][]} */
  const mistakes = [
    [/burst needs a rate/, () => app.task("a", { burst: 5 })],
    [/burst is 0.5/, () => app.task("a", { rate: 1, burst: 0.5 })],
    [/maxInFlight is 0, .* 1 to 100000/, () => app.task("a", { maxInFlight: 0 })],
    [/outageFor must be/, () => app.task("a", { outageFor: "ECONNREFUSED" })],
    [/outageFor must be/, () => app.task("a", { outageFor: [async () => false] })],
    [/outageMax is 0 ms, but must be at least/, () => app.task("a", { outageMax: 0 })],
    [/outageMax is .* but the limit/, () => app.task("a", { outageMax: "31d" })],
    [/one of auto, fair, sent/, () => app.queue("tasks", { taskOrder: "fifo" })],
    [/version must be text/, () => new Millpond(Object({ version: 2 }))],
    [/version has 202 bytes, but the limit is 200/, () => new Millpond({ version: "é".repeat(101) })],
    [/limit needs rate or maxInFlight/, () => task.limit({})],
    [/concurrency is not a setting/, () => task.limit({ concurrency: 2 })],
    [/burst needs a rate/, () => task.limit({ rate: null, burst: 2 })],
    [/rate is "fast"/, () => task.limit({ rate: "fast" })],
  ];
  for (const [message, mistake] of mistakes) await assert.rejects(async () => mistake(), message);
});

test("isUnreachable knows a failed fetch, a timeout and a wrapped system error", async () => {
  const server = createServer();
  await once(server.listen(0, "127.0.0.1"), "listening");
  const url = `http://127.0.0.1:${Object(server.address()).port}`;
  const timedOut = await fetch(url, { signal: AbortSignal.timeout(50) }).catch((error) => error);
  server.close().closeAllConnections();
  const [wrapped, cyclic] = [new Error("query", { cause: new AggregateError([refused()]) }), new Error("again")];
  cyclic.cause = cyclic;
  assert.ok([timedOut, await fetch(url).catch((error) => error), wrapped].every(isUnreachable));
  const others = [new TypeError("x is not a function"), { code: "ENOENT" }, cyclic, null, "ECONNREFUSED"];
  assert.deepEqual(others.filter(isUnreachable), []);
});

test("outageFor takes classes and functions, and gives only their errors the code of an outage", async (t) => {
  const { broker, app, warnings } = await setUp(t);
  class Down {}
  const outageFor = [
    RangeError,
    Down,
    isUnreachable,
    function (/** @type {any} */ error) {
      return error.response.status === 503;
    },
  ];
  /** @type {[unknown, string, number | undefined][]} */
  const cases = [
    [new RangeError("a"), "nack", 69],
    [new Down(), "nack", 69],
    [new Error("wrapped", { cause: new AggregateError([new Down()]) }), "nack", 69],
    [{ response: { status: 503 } }, "nack", 69],
    [new Retry("b", { cause: refused() }), "nack", 0],
    [new Retry("c", { code: 7, cause: refused() }), "nack", 7],
    [new Reject("d", { cause: refused() }), "reject", 0],
    [{ response: { status: 400 } }, "reject", 0],
    [new Error("the last function cannot read this"), "reject", 0],
  ];
  for (const [index, [error, outcome, code]] of cases.entries()) {
    const task = app.task(`t${index}`, { outageFor, retryFor: [] });
    task.work(() => Promise.reject(error));
    await task.send({});
    assert.deepEqual(outcomes(await broker.drain(app)), [outcome]);
    assert.equal((await statusOf(app, task.name)).last_failure.code, code, `case ${index}`);
  }
  assert.equal(warnings.filter((text) => text.includes("outageFor of the task t8 has failed")).length, 1);
});

for (const clock of /** @type {const} */ (["manual", "real"])) {
  test(`logs and hooks tell an excused last attempt from a death, on a ${clock} clock`, async (t) => {
    const [{ logger, errors }, seen] = [collector(), /** @type {string[]} */ ([])];
    const { broker, app } = await setUp(t, clock, {
      logger,
      onSettled: (job, outcome) => seen.push(`${job.task} ${outcome} ${job.lastAttempt}`),
    });
    const failures = [refused(), new Error("a bug")];
    const call = app.task("call", { maxAttempts: 1, outageFor: isUnreachable });
    const worker = call.work(() => failures.shift());
    await call.send({});
    if (clock === "manual") await broker.drain(app, { advance: "1m" });
    await until(() => seen.length === 2);
    assert.deepEqual(seen, ["call nack false", "call reject true"]);
    assert.equal(errors.length, 1);
    assert.match(errors[0], /task call, failed, so it becomes a dead letter: Error: a bug/);
    assert.equal((await collect(call.deadLetters()))[0].reason, "max_attempts");
    if (clock === "real") assert.deepEqual([worker.stats.nacked, worker.stats.rejected], [1, 1]);
  });
}

test("a job shows its outage failures, and its hooks see one death after outageMax", async (t) => {
  const { broker, app } = await setUp(t);
  const deaths = /** @type {unknown[]} */ ([]);
  app.queue("tasks").onDead(({ reason, attempts, code }) => void deaths.push([reason, attempts, code]));
  const outages = /** @type {const} */ ({ outageFor: [isUnreachable, "processingTimeout"], outageMax: "5m" });
  const charge = app.task("charge", { maxAttempts: 2, processingTimeout: "1s", ...outages });
  const failures = [new Error("a bug"), new Promise(() => {})];
  charge.work(() => failures.shift() ?? refused());
  const job = await charge.send({});
  const runs = await broker.drain(app, { advance: "290s" });
  const { outageFailures: free, ...status } = await job.status();
  assert.deepEqual([status.state, status.failures, free?.count, deaths], ["retrying", 1, runs.length - 1, []]);
  assert.ok(free && status.error === free.error && free.error.includes("ECONNREFUSED") && free.firstAt < free.lastAt);

  assert.equal((await broker.drain(app, { advance: "90s" })).filter((run) => run.task).at(-1)?.outcome, "reject");
  assert.deepEqual(deaths, [["max_attempts", 2, 69]]);
});

test("a send's attempts and backoff win over its task's", async (t) => {
  const { broker, app } = await setUp(t);
  const fail = app.task("fail", { maxAttempts: 2, backoffInitial: 0 });
  fail.work(() => new Error("down"));
  await fail.send({}, { maxAttempts: 4 });
  assert.deepEqual(outcomes(await broker.drain(app, { advance: "1s" })), ["nack", "nack", "nack", "reject"]);
  await fail.sendMany([{}], { backoffInitial: "1h" });
  assert.equal((await broker.drain(app, { advance: "29m" })).length, 1);
  assert.equal((await broker.drain(app, { advance: "32m" })).length, 1);
});

test("code pauses and limits a task, even before its queue exists", async (t) => {
  const { broker, app } = await setUp(t);
  const [mail, other] = [app.task("mail", { rate: "2/min", maxInFlight: 4 }), app.task("other")];
  const limits = () => statusOf(app, "mail").then((status) => [status.rate_per_day, status.max_in_flight]);
  await new Edge({ api: broker.api }).task("mail").pause();
  for (const task of [mail, other]) task.work(() => {});
  await mail.sendMany([{}, {}, {}]);
  await other.send({});
  assert.deepEqual(
    (await broker.drain(app, { advance: "1h" })).map((run) => run.task),
    ["other"],
  );
  await mail.resume();
  assert.equal((await broker.drain(app, { advance: "45s" })).length, 2);

  await mail.limit({ rate: 1, burst: 5 });
  assert.deepEqual(await limits(), [86_400, 4]);
  await mail.limit({ maxInFlight: null });
  assert.deepEqual(await limits(), [86_400, null]);
  await mail.resetLimits();
  assert.deepEqual(await limits(), [2880, 4]);
});

test("a recorder lists controls and applies none", async () => {
  const app = new Millpond({ api: "http://127.0.0.1:1", startWorkers: false });
  const [recorder, mail] = [record(app), app.task("mail", { maxAttempts: 1 })];
  mail.work((job) => job.lastAttempt);
  await mail.pause();
  await mail.limit({ rate: "1/s", maxInFlight: null });
  await mail.send({}, { maxAttempts: 3 });
  assert.deepEqual(recorder.controls, [
    { topic: "tasks", task: "mail", paused: true },
    { topic: "tasks", task: "mail", rate: "1/s", maxInFlight: null },
  ]);
  await mail.send({});
  assert.deepEqual(
    (await recorder.run()).map((run) => run.result),
    [false, true],
  );
});

test("a worker registers before its first take, adds a later task at once, and leaves each queue", async (t) => {
  const { app, admin, proxy, bodies, warnings } = await behindProxy(t, "current", { version: "1.4.2" });
  const workers = async () => (await get(admin, "/v1/workers")).workers;
  await admin.task("missing").send({});
  const startedAt = performance.now();
  const worker = app.task("first").work(() => {});
  await worker.ready;
  await until(() => bodies("/v1/take").length);
  const [registration, take] = proxy.requests.filter(({ path }) => /^\/v1\/(workers|take)$/.test(path));
  const consumer = `${hostname()}:${process.pid}`;
  assert.deepEqual([take.body.registered_as, take.body.consumer], [registration.body.worker, consumer]);
  const [shown] = await workers();
  assert.deepEqual([shown.name, shown.version, shown.slots], [consumer, "1.4.2", 16]);
  assert.match(shown.library, /^typescript \d+\.\d+\.\d+/);
  await until(() => /waits for a deployment: this worker has no task "missing"/.test(warnings.join()));
  assert.ok(performance.now() - startedAt >= 5000, "an application has time to add its tasks in turn");

  const count = bodies("/v1/workers").length;
  for (const name of ["missing", "third"]) app.task(name).work(() => {});
  await until(() => worker.stats.acked === 1);
  assert.equal(worker.stats.released, 0);
  const stated = bodies("/v1/workers").flatMap(
    ({ subscriptions: [one] }, index) => (index >= count && one.tasks) || [],
  );
  assert.equal(stated.length, 3);

  // This makes the broker forget the worker, as a restart does.
  await admin.request("POST", "/v1/workers", { ...registration.body, stopping: true });
  await until(async () => (await workers())[0]?.tasks.length === 3);

  const other = app.queue("videos").task("encode");
  await other.work(() => {}).ready;
  await worker.stop();
  await until(async () => String((await workers()).map((/** @type {any} */ one) => one.topic)) === "videos");
  await app.close();
  await until(async () => (await workers()).length === 0);
  assert.equal(bodies("/v1/workers").at(-1).stopping, true);
});

for (const mode of /** @type {const} */ (["hanging", "failing"])) {
  test(`a worker starts, runs jobs and stops while its heartbeats are ${mode}`, async (t) => {
    const { app, admin, proxy } = await behindProxy(t, mode);
    const task = app.task("a");
    const worker = task.work(() => {});
    await task.send({});
    await until(() => worker.stats.acked === 1);
    proxy.mode = "current";
    await until(async () => (await get(admin, "/v1/workers")).total === 1);

    proxy.mode = mode;
    const count = proxy.requests.length;
    await until(() => proxy.requests.slice(count).some(({ path }) => path === "/v1/workers"));
    await task.send({});
    await until(() => worker.stats.acked === 2);
    await worker.stop();
    await worker.done;
  });
}

test("a worker counts attempts while a proxy blocks its registration", async (t) => {
  const { app, admin, bodies, restartAs, errors } = await behindProxy(t, "blocking");
  app.queue("tasks", { taskOrder: "fair", lease: "7s" });
  const fail = app.task("fail", { maxAttempts: 2, backoffInitial: 10, rate: 1000, outageFor: RangeError });
  const worker = fail.work(() => new Error("down"));
  const lastDeath = async () => {
    const { rejected } = worker.stats;
    await fail.send({}, { maxAttempts: 3 });
    await until(() => worker.stats.rejected > rejected);
    return (await collect(fail.deadLetters())).map(({ reason, attempts }) => `${reason} ${attempts}`).at(-1);
  };
  assert.equal(await lastDeath(), "rejected 2");
  await until(() => bodies("/v1/workers").length > 1);
  assert.equal(await lastDeath(), "rejected 2");
  assert.equal((await get(admin, RUN)).config.lease_ms, 7000);
  const count = (/** @type {RegExp} */ text) => errors.filter((one) => text.test(one)).length;
  assert.equal(count(/cannot apply rate and outageFor of the task fail, because POST \/v1\/workers is refused/), 1);

  restartAs("current");
  await until(() => bodies("/v1/take").at(-1).registered_as);
  assert.equal(await lastDeath(), "max_attempts 3");
});

test("without a registration, a drain rejects a last attempt, and a job that has used up its attempts", async (t) => {
  const { broker, app } = await behindProxy(t, "blocking", { startWorkers: false });
  const fail = app.task("fail", { maxAttempts: 2, backoffInitial: 0 });
  fail.work(() => new Error("down"));
  await fail.send({});
  assert.deepEqual(outcomes(await broker.drain(app)), ["nack", "reject"]);

  // These failures stand for the ones that the broker charges after a worker's death.
  await fail.send({});
  for (let count = 0; count < 2; count++) {
    const { messages } = /** @type {any} */ (await app.request("POST", `${RUN}/take`, { wait_ms: 10_000 }));
    await app.request("POST", `${RUN}/settle`, [{ receipt: messages[0].receipt, outcome: "nack", delay_ms: 0 }]);
  }
  assert.equal((await broker.drain(app))[0]?.reason, "the task fail has used up its 2 attempts");
});

test("a worker that is not registered reports no outage", async (t) => {
  const { broker, app, proxy } = await behindProxy(t, "blocking", { startWorkers: false });
  const call = app.task("call", { maxAttempts: 2, backoffInitial: 0, outageFor: isUnreachable, retryFor: [] });
  call.work(refused);
  await call.send({});
  assert.deepEqual(outcomes(await broker.drain(app)), ["nack", "reject"]);
  assert.doesNotMatch(JSON.stringify(proxy.requests), /"code":69/);
});

test("a queue that the broker refuses follows the worker's own rules, and its other queues stay registered", async (t) => {
  const { app, admin, errors } = await behindProxy(t, "current");
  const extremes = { rate: "1/d", burst: 1_000_000, maxInFlight: 100_000, backoffInitial: "30d", maxAttempts: 65_535 };
  const other = app.queue("other").task("extreme", extremes);
  await Promise.all([other.work(() => {}).ready, app.task("first").work(() => {}).ready]);
  for (let index = 0; index < 999; index++) app.task(`t${index}`).work(() => {});
  const last = app.task("last", { maxAttempts: 1, maxInFlight: 2 });
  const worker = last.work(() => new Error("down"));
  await until(() => errors.length);
  assert.match(
    errors[0],
    /tasks\/run: cannot apply maxInFlight of the task last, because POST \/v1\/workers is refused/,
  );
  await last.send({});
  await until(() => worker.stats.rejected === 1);
  assert.equal((await collect(last.deadLetters()))[0].reason, "rejected");
  const status = await statusOf(admin, "extreme");
  assert.deepEqual([status.workers, status.rate_per_day, errors.length], [1, 1, 2]);
});

/** @type {[string, MillpondOptions, { concurrency?: number }, number][]} */
const BUDGETS = [
  ["the default slots", {}, {}, 16],
  ["a queue's concurrency", {}, { concurrency: 16 }, 14],
  ["the client's concurrency", { concurrency: 16 }, {}, 14],
];
for (const [name, ofClient, ofQueue, ordinary] of BUDGETS) {
  test(`slow jobs leave two of ${name} to other tasks`, async (t) => {
    const { app } = await setUp(t, "real", ofClient);
    const queue = app.queue("tasks", ofQueue);
    const gates = [gate(), gate(), gate(), gate()];
    const [exports, first, second, third] = gates.map((one, index) => {
      queue.task(`slow-${index}`).work(one.handler);
      return queue.task(`slow-${index}`);
    });
    const started = () => gates.map((one) => one.started);
    const mail = queue.task("mail");
    const worker = mail.work(() => {});
    try {
      await exports.sendMany(Array(40).fill({}));
      await until(() => gates[0].started >= ordinary);
      await mail.sendMany([{}, {}, {}]);
      await until(() => worker.stats.acked === 3);

      for (const task of [first, second]) await task.sendMany([{}, {}]);
      await until(() => gates[1].started && gates[2].started);
      await third.send({});
      await sleep(400);
      assert.deepEqual(started(), [ordinary, 1, 1, 0]);
    } finally {
      for (const one of gates) one.open();
    }
    await until(() => worker.stats.acked === 48);
  });
}

test("the reserve of a client's concurrency is also open to a handler without a job", async (t) => {
  const { app, orders } = await setUp(t, "real", { concurrency: 8 });
  const [slow, held] = [app.task("slow"), gate()];
  for (const task of [slow, app.task("other")]) task.work(held.handler);
  const billing = orders.work("billing", () => {});
  try {
    await slow.sendMany(Array(9).fill({}));
    await until(() => held.started >= 7);
    await orders.send(1);
    await until(() => billing.stats.acked === 1);
    assert.equal(held.started, 7);
  } finally {
    held.open();
  }
});

for (const [concurrency, jobMs] of [
  [16, 50],
  [16, 0],
  [undefined, 0],
]) {
  test(`a handler's jobs of ${jobMs} ms keep no task from the reserve of ${concurrency ?? "default"} slots`, async (t) => {
    const { app, orders } = await setUp(t, "real", { concurrency });
    const [slow, mail, held] = [app.task("slow"), app.task("mail"), gate()];
    slow.work(held.handler);
    const [tasks, billing] = [mail.work(() => {}), orders.work("billing", () => (jobMs ? sleep(jobMs) : undefined))];
    const backlog = jobMs ? 1000 : 5000;
    try {
      await slow.sendMany(Array(12).fill({}));
      await until(() => held.started === 12);
      await orders.sendMany(Array(backlog).fill(1));
      await until(() => billing.stats.acked > 30);
      await mail.send({});
      await until(() => tasks.stats.acked === 1);
      assert.ok(billing.stats.acked < backlog - 100);
    } finally {
      held.open();
    }
  });
}

test("the reserve follows the order that an operator sets", async (t) => {
  const { app } = await setUp(t, "real", { concurrency: 8 });
  const [slow, mail, held] = [app.task("slow"), app.task("mail"), gate()];
  slow.work(held.handler);
  const worker = mail.work(() => {});
  /** @type {(order: string, slots: number) => Promise<void>} */
  const setOrder = async (task_order, slots) => {
    await app.request("PATCH", RUN, { task_order });
    await until(async () => (await get(app, "/v1/workers")).workers[0]?.slots === slots);
  };
  try {
    await worker.ready;
    await setOrder("sent", 8);
    await setOrder("fair", 7);
    // A take for eight jobs may still be waiting, and this job ends it.
    await mail.send({});
    await until(() => worker.stats.acked === 1);
    await slow.sendMany(Array(9).fill({}));
    await mail.send({});
    await until(() => worker.stats.acked === 2 && held.started === 7);
    await setOrder("sent", 8);
    await until(() => held.started === 8);
  } finally {
    held.open();
  }
});

test("a queue of one task, or one that keeps an order, reserves no slot", async (t) => {
  const { app } = await setUp(t, "real");
  const held = gate();
  /** @type {[import("millpond").QueueOptions, string[]][]} */
  const queues = [
    [{}, ["a"]],
    [{ taskOrder: "sent" }, ["a", "b"]],
    [{ fair: true }, ["a", "b"]],
  ];
  try {
    for (const [index, [options, names]] of queues.entries()) {
      const queue = app.queue(`q${index}`, { concurrency: 8, ...options });
      for (const name of names) queue.task(name).work(held.handler);
      await queue.task("a").sendMany(Array(8).fill({}));
    }
    await until(() => held.started === 24);
  } finally {
    held.open();
  }
});

test("each task has its own warnings of a value that arrives in another form", async () => {
  const { logger, warnings } = collector();
  const app = new Millpond({ logger });
  record(app);
  for (const name of ["a", "b", "a"]) await app.task(name).send({ at: new Date() });
  assert.deepEqual(
    warnings.map((text) => /tasks, task (\w): data\.at is a Date/.exec(text)?.[1]),
    ["a", "b"],
  );
});

test("a worker's version comes from the environment, and a long one is shortened", async (t) => {
  process.env.MILLPOND_APP_VERSION = "é".repeat(150);
  t.after(() => delete process.env.MILLPOND_APP_VERSION);
  const { app } = await setUp(t, "real");
  app.task("a").work(() => {});
  await until(async () => (await get(app, "/v1/workers")).workers[0]?.version === "é".repeat(100));
});

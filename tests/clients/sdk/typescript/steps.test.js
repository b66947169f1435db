import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";

import { JobAborted, Reject } from "millpond";
import { exampleJob } from "millpond/testing";
import { z } from "zod";

import { gate, inEachMode } from "./modes.js";
import { setUp, until } from "./support.js";

/** @import { ActiveJob } from "millpond" */

const ONCE = { maxAttempts: 1 };
const WHEN = new Date("2030-01-02T03:04:05Z");

inEachMode("a retry skips the finished steps, and gets the same values", async ({ app, finish }) => {
  /** @type {unknown[][]} */
  const [calls, seen] = [[], []];
  /** @type {<T>(value: T) => () => T} */
  const giving = (value) => () => (calls.push(value), value);
  const odd = { z: [1e21, 0.1 + 0.2, -0, 2 ** 53], a: "\u0000é😀\\ud800 \ud800", 7: null, gone: undefined, at: WHEN };
  const task = app.task("import", ONCE);
  task.work(async ({ step, save, saved }) => {
    const values = [
      await step("plain", giving(odd)),
      await step("nothing", giving(undefined)),
      await step("date", giving(WHEN), { schema: z.coerce.date() }),
      await step("optional", giving(undefined), { schema: z.string().optional() }),
    ];
    seen.push({ values, order: JSON.stringify(values[0]) });
    await save("page", saved("page", 0) + 1);
    return step("last", () => {
      if (saved("page") === 1) throw new RangeError("not yet");
      return saved("page");
    });
  });
  const job = await task.send({});
  const dead = await finish(job);
  assert.match(dead.error ?? "", /^(RangeError: )?not yet \(in step "last"\)(\n|$)/);
  assert.deepEqual(
    dead.saved?.map(({ name, step }) => (step ? name : `(${name})`)),
    ["plain", "nothing", "date", "optional", "(page)"],
  );
  assert.ok(await job.retry());
  assert.equal((await finish(job)).saved, undefined);
  assert.equal(await job.result(0), 2);
  assert.equal(calls.length, 4);
  const stored = JSON.stringify({ ...odd, a: odd.a.replace(/.$/, "\ufffd") });
  const values = [JSON.parse(stored), null, WHEN, undefined];
  assert.deepEqual(seen, Array(2).fill({ values, order: stored }));

  assert.ok(await job.retry({ succeeded: true }));
  await finish(job);
  assert.equal(calls.length, 8);
});

inEachMode("steps beside one that fails are finished and saved before the retry", async ({ app, finish }) => {
  /** @type {number[]} */
  const ran = [];
  const [task, failed] = [app.task("import", ONCE), gate()];
  task.work((job) =>
    Promise.all(
      Array.from({ length: 250 }, (_, index) =>
        job.step(`row ${index}`, async () => {
          if (ran.push(index) === 1) {
            setTimeout(failed.open, 20);
            throw new Error("broken");
          }
          await failed.opened;
          return index;
        }),
      ),
    ),
  );
  const job = await task.send({});
  assert.match((await finish(job)).error ?? "", /broken \(in step "row 0"\)/);
  await job.retry();
  await finish(job);
  assert.deepEqual(await job.result(0), [...Array(250).keys()]);
  assert.deepEqual(ran, [...Array(250).keys(), 0]);
});

inEachMode("saves that are not awaited are stored in order before the job ends", async ({ app, finish }) => {
  const task = app.task("import", ONCE);
  task.work((job) => {
    for (let page = 1; page <= 300; page++) void job.save("page", { page, text: "x".repeat(900) });
    throw new Error("stop");
  });
  const { saved } = await finish(await task.send({}));
  assert.deepEqual(saved?.[0]?.value, { page: 300, text: "x".repeat(900) });
});

inEachMode("a value that cannot be stored fails the job for good, even if it is caught", async ({ app, finish }) => {
  /** @type {[unknown, RegExp][]} */
  const cases = [
    [new Map([[1, 2]]), /a Map/],
    [{ id: 1n }, /a bigint/],
    [NaN, /NaN/],
    [() => 1, /type function/],
    ["x".repeat(65_535), /65537 bytes as JSON, but the limit is 65536/],
  ];
  const task = app.task("import", { schema: z.object({ index: z.number(), call: z.string() }) });
  task.work(async ({ data, step, save }) => {
    const [value] = cases[data.index] ?? [];
    await (data.call === "step" ? step("bad", () => value) : save("bad", value)).catch(() => {});
  });
  for (const call of ["step", "save"]) {
    for (const [index, [, problem]] of cases.entries()) {
      const { state, error = "" } = await finish(await task.send({ index, call }));
      assert.equal(state, "dead");
      assert.match(error, /the value of "bad" cannot be saved: /);
      assert.match(error, problem);
    }
  }
});

inEachMode("a topic's handler has steps too", async ({ app, finish }) => {
  const orders = app.topic("orders");
  await orders.work("billing", ONCE, async (job) => {
    await job.step("charge", () => 7);
    await job.step("mail", () => Promise.reject(new Reject("no address")));
  }).ready;
  const { saved, error } = await finish(orders.handle(await orders.send(1), { subscription: "billing" }));
  assert.deepEqual([saved?.map(({ value }) => value), error], [[7], 'no address (in step "mail")']);
});

test("eager: mistakes in the use of steps are errors", async () => {
  const job = exampleJob({}, {}, { saved: { old: "text" } });
  await job.step("once", () => 1);
  await job.save("cursor", 1);
  const never = () => assert.fail("the step ran");
  await assert.rejects(job.step("once", never), /"once" was already used in this run/);
  await assert.rejects(job.save("once", 2), /both a step and a saved value/);
  await assert.rejects(job.step("cursor", never), /both a step and a saved value/);
  for (const name of ["", "é".repeat(101), "\ud800"]) await assert.rejects(job.step(name, never), /1 to 200 bytes/);
  await assert.rejects(job.step("old", never, { schema: z.number() }), /does not fit its schema.*rename it/);
  // @ts-expect-error It is a promise, not a function.
  await assert.rejects(job.step("early", Promise.resolve()), /takes a function/);
  // @ts-expect-error The schema is not wrapped.
  await assert.rejects(job.step("bare", never, z.string()), /as \{ schema \}/);
  await assert.rejects(job.step("flaky", never), /the step ran/);
  assert.equal(await job.step("flaky", () => 2), 2);
  assert.deepEqual(
    [job.saved("flaky"), job.saved("missing"), job.saved("missing", WHEN)],
    [2, undefined, WHEN.toJSON()],
  );
});

test("drain: an error keeps its class in a step, and a long one still names the step", async (t) => {
  const { app, broker } = await setUp(t);
  const task = app.task("call", { ...ONCE, outageFor: RangeError });
  task.work((job) => job.step("outer", () => job.step("crm", () => Promise.reject(new RangeError("é".repeat(900))))));
  const job = await task.send({});
  const [run] = await broker.drain(app);
  assert.ok(run?.error instanceof RangeError);
  assert.match(run.reason ?? "", /^RangeError: é+ \(in step "crm"\)/);
  const { failures, outageFailures } = await job.status();
  assert.deepEqual([failures, outageFailures?.count], [0, 1]);
});

inEachMode("a job past the broker's limit on all its values dies at once", async ({ app, finish }) => {
  const task = app.task("import");
  task.work(async (job) => {
    for (let page = 0; page < 20; page++) await job.save(`page ${page}`, "x".repeat(60_000));
  });
  const { state, error = "", saved } = await finish(await task.send({}));
  assert.deepEqual([state, saved?.length], ["dead", 17]);
  assert.match(error, /^the value of "page 17" cannot be saved: .*(1 ?MiB|1048576)/);
});

for (const obeys of [true, false]) {
  test(`live: a timeout names its step, whose late value is not saved (obeys: ${obeys})`, async (t) => {
    const { app } = await setUp(t, "real");
    const task = app.queue("tasks", { abortTimeout: 100 }).task("import", { ...ONCE, processingTimeout: 1000 });
    task.work(async (job) => {
      await job.step("first", () => 1);
      await job.step("slow", () => (obeys ? once(job.signal, "abort").then(() => 2) : gate().opened));
    });
    const { error = "", saved } = await (await task.send({})).wait("60s");
    assert.match(error, /^the handler exceeded the processing timeout of 1000 ms \(in step "slow"\)/);
    assert.deepEqual(
      saved?.map(({ name }) => name),
      ["first"],
    );
  });
}

/** @type {Record<string, (job: ActiveJob<object>, error: unknown) => unknown>} */
const CATCHES = {
  rethrows: (_, error) => Promise.reject(error),
  returns: () => "done",
  rejects: () => Promise.reject(new Reject("import failed")),
  "tries again": async (job) => {
    for (let tries = 0; tries < 3; tries++) await job.step("more", () => assert.fail("it ran")).catch(() => {});
  },
};

for (const [name, onError] of Object.entries(CATCHES)) {
  test(`live: a job that outlasts a drain repeats one step at no cost, when its catch ${name}`, async (t) => {
    /** @type {unknown[][]} */
    const [outcomes, caught] = [[], []];
    const { app, broker } = await setUp(t, "real", { onSettled: (_, outcome) => outcomes.push(outcome) });
    const [started, slow] = [gate(), gate()];
    const worker = app.task("import", ONCE).work(async (job) => {
      try {
        await job.step("first", () => (started.open(), once(job.draining ?? job.signal, "abort").then(() => 1)));
        await job.step("slow", () => (slow.open(), once(job.signal, "abort").then(() => "partial")));
      } catch (error) {
        caught.push(error instanceof JobAborted && [error.reason, job.signal.aborted]);
        return onError(job, error);
      }
    });
    const job = await app.task("import").send({});
    await started.opened;
    await Promise.race([worker.stop(), slow.opened]);
    await worker.stop({ drainTimeout: 0 });
    assert.deepEqual([caught, outcomes], [[["shutdown", true]], ["release"]]);

    const next = broker.app({ startWorkers: true }).task("import", ONCE);
    next.work(async ({ step, attempt }) => [await step("first", () => 2), await step("slow", () => "whole"), attempt]);
    assert.deepEqual(await job.result("60s"), [1, "whole", 1]);
  });

  test(`live: a stale save stops the handler like a lost lease, when its catch ${name}`, async (t) => {
    /** @type {unknown[][]} */
    const [outcomes, caught] = [[], []];
    const { app } = await setUp(t, "real", { onSettled: (_, outcome) => outcomes.push(outcome) });
    const task = app.task("import");
    const worker = task.work(async (job) => {
      await task.handle(job.id).cancel({ running: true });
      try {
        await job.save("page", 1);
      } catch (error) {
        caught.push(error instanceof JobAborted && [error.reason, error.cancelled, job.signal.aborted]);
        return onError(job, error);
      }
    });
    const job = await task.send({});
    await until(() => outcomes.length > 0);
    assert.deepEqual([caught, outcomes], [[["lease_lost", true, true]], ["lost"]]);
    assert.deepEqual(worker.stats, { acked: 0, nacked: 0, rejected: 0, released: 0, lost: 1 });
    const { state, saved } = await job.status();
    assert.deepEqual([state, saved], ["cancelled", undefined]);
  });
}

test("live: steps and saves return normally during a drain, and their job succeeds", async (t) => {
  const { app } = await setUp(t, "real");
  const started = gate();
  const worker = app.task("order", ONCE).work(async ({ step, save, draining, signal }) => {
    const shipped = await step("ship", () => (started.open(), once(draining ?? signal, "abort").then(() => 7)));
    await save("page", 1);
    return [shipped, await step("mail", () => 8)];
  });
  const job = await app.task("order").send({});
  await started.opened;
  await worker.stop();
  assert.deepEqual(await job.result(0), [7, 8]);
});

test("eager: a save that is stored returns normally, although its job is aborted meanwhile", async () => {
  const abort = new AbortController();
  const job = exampleJob({}, { signal: abort.signal });
  const saving = job.save("page", 1);
  // The request has been made by now, and its response has not been read.
  await Promise.resolve().then(() => abort.abort(new JobAborted("shutdown")));
  await saving;
  await assert.rejects(job.save("page", 2), JobAborted);
  assert.equal(job.saved("page"), 1);
});

inEachMode("a step may consist of sends", async ({ app, finish }) => {
  const [task, mail] = [app.task("checkout", ONCE), app.task("mail")];
  mail.work(() => {});
  task.work(async ({ step }) => {
    const [one, many] = [await step("one", () => mail.send({})), await step("many", () => mail.sendMany([{}]))];
    return [one, ...many].map(({ id }) => typeof id);
  });
  const job = await task.send({});
  await finish(job);
  assert.deepEqual(await job.result(0), ["string", "string"]);
});

// The messages of `sendOnAck`: what a resumed job keeps of them, and how they are counted and timed.
import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { Readable } from "node:stream";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { Millpond } from "millpond";
import { exampleJob, record } from "millpond/testing";
import { z } from "zod";

import { gate, inEachMode } from "./modes.js";
import { collect, setUp } from "./support.js";

/** @import { ActiveJob, Task } from "millpond" */

const ONCE = { maxAttempts: 1 };
const NUMBERED = { schema: z.object({ n: z.number(), text: z.string().optional() }) };
const range = (/** @type {number} */ count) => [...Array(count).keys()];

/** @type {(task: Task<{ n: number }, any, any>) => Promise<unknown[]>} */
const numbersOf = async (task) => (await collect(task.jobs())).map(({ data }) => data?.n).reverse();

/** @typedef {string | { step?: string, do?: Call[], catch?: Call[], cancel?: Call[], thread?: Call[], together?: Call[][] }} Call */
/** @typedef {{ sent: string, warns?: boolean, dies?: boolean }} Outcome */
/** @type {{ patterns: (Outcome & { name: string, runs: Call[][], typescript?: Outcome })[] }} */
const { patterns } = JSON.parse(readFileSync(new URL("../ack-sends.json", import.meta.url), "utf8"));

/**
 * Returns a function that makes the calls of one run. A promise cannot be cancelled, so a step that hangs throws instead.
 * @type {(job: ActiveJob<unknown>, note: Task<any, any, any>) => (calls: Call[]) => Promise<void>}
 */
function interpreter(job, note) {
  /** @type {Record<string, ReturnType<typeof gate>>} */
  const events = {};
  const failure = new Error("the database has restarted");
  const outsideSteps = AsyncLocalStorage.snapshot();
  const makeSimple = async (/** @type {string} */ call) => {
    const [verb, name = "", number = 0] = call.split(" ");
    if (verb === "send") job.sendOnAck(note, { name, text: "x".repeat(Number(number)) });
    else if (verb === "join") job.sendOnAck(note, { name }, { join: true, partKey: name });
    else if (verb === "read") job.saved(name);
    else if (verb === "save") await job.save(name, Number(number));
    else if (verb === "signal") (events[name] ??= gate()).open();
    else if (verb === "await") await (events[name] ??= gate()).opened;
    else throw failure;
  };
  /** @type {(calls?: Call[]) => Promise<void>} */
  const make = async (calls = []) => {
    for (const call of calls) {
      if (typeof call === "string") await makeSimple(call);
      else if (call.step) await job.step(call.step, () => make(call.do));
      else if (call.together) await Promise.all(call.together.map(make));
      else if (call.thread) await outsideSteps(make, call.thread);
      else await assert.rejects(make(call.catch ?? call.cancel), failure);
    }
  };
  return make;
}

for (const { name, runs, typescript, ...outcome } of patterns) {
  const { sent, warns = false, dies = false } = typescript ?? outcome;
  inEachMode(name, async ({ app, finish, warnings }) => {
    const [task, close] = [app.task("work", ONCE), app.task("close")];
    const note = app
      .queue("notes")
      .task("note", { schema: z.object({ name: z.string(), text: z.string().optional() }) });
    const left = [...runs];
    for (const other of [close, note]) other.work(() => {});
    task.work(async (job) => {
      await interpreter(job, note)(left.shift() ?? []);
      if (left.length > 0) throw new Error("the database has restarted");
    });
    const job = await close.send({}, { after: [task.message({})] });
    for (let retries = 1; retries < runs.length; retries++) {
      assert.equal((await finish(job)).state, "dead");
      await job.retry();
    }
    assert.deepEqual([(await finish(job)).state, left], [dies ? "dead" : "succeeded", []]);
    const names = (await collect(note.jobs())).map(({ data }) => data?.name).reverse();
    assert.deepEqual([names.join(" "), warnings.some((text) => text.includes("ends without"))], [sent, warns]);
  });
}

for (const origin of ["the handler", "a failed step"]) {
  inEachMode(`a step keeps the sends of a stream that ${origin} has opened`, async ({ app, finish, warnings }) => {
    const [task, bill] = [app.task("import", ONCE), app.queue("bills").task("bill", NUMBERED)];
    let runs = 0;
    task.work(async (job) => {
      const [rows, wanted] = [new Readable({ objectMode: true, read() {} }), gate()];
      const open = () => void wanted.opened.then(() => [0, 1, 2, null].forEach((row) => rows.push(row)));
      if (origin === "the handler") open();
      else await assert.rejects(job.step("open", () => (open(), Promise.reject(new Error("the login has failed")))));
      await job.step("read", async () => {
        rows.on("data", (n) => job.sendOnAck(bill, { n }));
        await sleep(0).then(wanted.open);
        await once(rows, "end");
      });
      if (runs++ === 0) throw new Error("the database has restarted");
    });
    const job = await task.send({});
    assert.equal((await finish(job)).state, "dead");
    await job.retry();
    assert.deepEqual([(await finish(job)).state, await numbersOf(bill)], ["succeeded", range(3)]);
    assert.equal(warnings.filter((text) => text.includes("outside its async context")).length, 1);
  });
}

test("drain: a job keeps the messages that an older worker or another library has stored", async (t) => {
  const { app, broker } = await setUp(t);
  const [task, numbers] = [app.task("list", ONCE), app.topic("numbers")];
  /** @type {unknown[]} */
  const received = [];
  const stored = range(4).map((n) => ({ topic: "numbers", payload: `${n}` }));
  // The index does not mention the first message.
  const index = [
    { name: "step", sends: [[1, 2]] },
    { name: "read", sends: [[2, 3]], if_read: true },
    { name: "unread", sends: [[3, 4]], if_read: true },
  ];
  let runs = 0;
  numbers.work("s", ({ data }) => void received.push(data));
  task.work(async (job) => {
    if (runs++ === 0) {
      await job.save("millpond:sends:0", stored);
      await job.save("millpond:sends:index:0", index);
    } else {
      job.saved("read");
      await job.step("last", () => job.sendOnAck(numbers, 4));
    }
    if (runs < 3) throw new Error("the database has restarted");
  });
  const job = await task.send({});
  for (let retries = 0; retries < 2; retries++) await broker.drain(app).then(() => job.retry());
  await broker.drain(app);
  assert.deepEqual(received.sort(), [0, 1, 2, 4]);
});

test("an example lists no messages of a failed step", async () => {
  const [job, numbers] = [exampleJob({}), new Millpond({ startWorkers: false }).topic("numbers")];
  const failing = job.step("s", () => {
    job.sendOnAck(numbers, 1);
    throw new Error("the database has restarted");
  });
  await assert.rejects(failing, /has restarted/);
  await job.step("s", () => job.sendOnAck(numbers, 2));
  assert.deepEqual(
    job.sent.map(({ data }) => data),
    [2],
  );
});

inEachMode("a loop that resumes twice sends each message once and in order", async ({ app, finish }) => {
  const [task, bill] = [app.task("list", ONCE), app.queue("bills").task("bill", NUMBERED)];
  const failures = new Set([7, 31]);
  task.work(async (job) => {
    job.sendOnAck(bill, { n: -1 }, { headers: { traceparent: `00-${"a".repeat(32)}-${failures.size + 1e15}-01` } });
    for (let n = job.saved("next", 0); n < 40; n++) {
      job.sendOnAck(bill, { n, text: "é".repeat(600) });
      if (failures.delete(n)) throw new Error("the database has restarted");
      await job.save("next", n + 1);
    }
    return job.saved("millpond:sends:0", "hidden");
  });
  const job = await task.send({});
  for (const next of [7, 31]) {
    const { state, saved = [] } = await finish(job);
    assert.deepEqual([state, saved.map(({ name, value }) => [name, value])], ["dead", [["next", next]]]);
    await job.retry();
  }
  await finish(job);
  assert.equal(await job.result(0), "hidden");
  assert.deepEqual(await numbersOf(bill), [-1, ...range(40)]);
});

inEachMode("a message is a repeat only at the same position", async ({ app, finish }) => {
  const [task, bill] = [app.task("list", ONCE), app.queue("bills").task("bill", NUMBERED)];
  const [rows, failures] = [[7, 7, 8, 7, 7, 9], new Set([3, "end"])];
  task.work(async (job) => {
    job.sendOnAck(bill, { n: -1 });
    job.saved("listed");
    for (const [row, n] of [...rows.entries()].slice(job.saved("cursor", { row: 0 }).row)) {
      if (failures.delete(row)) throw new Error("the database has restarted");
      job.sendOnAck(bill, { n });
      await job.save("cursor", { row: row + 1, at: [1e22, 0.1 + 0.2, new Date(0), "é"], by: { b: 1, a: null } });
    }
    job.sendOnAck(bill, { n: -2 });
    await job.step("listed", () => 1);
    if (failures.delete("end")) throw new Error("the database has restarted");
  });
  const job = await task.send({});
  for (let retries = 0; retries < 2; retries++) {
    assert.match((await finish(job)).error ?? "", /has restarted/);
    await job.retry();
  }
  assert.equal((await finish(job)).state, "succeeded");
  assert.deepEqual(await numbersOf(bill), [-1, ...rows, -2]);
});

inEachMode("a run that only returns sends the parts and groups of an earlier one", async ({ app, finish }) => {
  const [list, close] = [app.task("list", ONCE), app.task("close")];
  const [bill, check] = [app.queue("bills").task("bill", NUMBERED), app.queue("checks").task("check")];
  for (const task of [close, bill, check]) task.work(() => {});
  let runs = 0;
  list.work(async (job) => {
    if (runs++ > 0) return;
    await job.step("listed", () => {
      for (const n of [0, 0]) job.sendOnAck(bill, { n }, { join: true });
      job.sendOnAck(check, {}, { join: true, after: [bill.message({ n: 1 })] });
    });
    throw new Error("the database has restarted");
  });
  const job = await close.send({}, { after: [list.message({})] });
  assert.equal((await finish(job)).state, "dead");
  await job.retry();
  const { state, parts } = await finish(job);
  assert.deepEqual([state, parts?.succeeded, await numbersOf(bill)], ["succeeded", 4, [0, 0, 1]]);
});

/** The sizes of messages that cannot be stored, and of the job's own values beside them. */
const OVERFLOWS = {
  "one message": { sizes: [10, 70_000], values: 1 },
  "all messages": { sizes: Array(20).fill(60_000), values: 1 },
  "messages beside the job's values": { sizes: Array(10).fill(60_000), values: 16 },
};

for (const [name, { sizes, values }] of Object.entries(OVERFLOWS)) {
  inEachMode(`without room for ${name}, only a run that skips some fails`, async ({ app, finish }) => {
    const [task, bill] = [app.task("list", ONCE), app.queue("bills").task("bill", NUMBERED)];
    let [first, fails] = [0, true];
    task.work(async (job) => {
      if (first > 0) job.saved("next");
      for (let n = first; n < sizes.length; n++) {
        job.sendOnAck(bill, { n, text: "x".repeat(sizes[n]) });
        await job.save("next", n + 1);
      }
      for (const page of range(values)) await job.step(`page ${page}`, () => "x".repeat(60_000));
      if (fails) throw new Error("the database has restarted");
    });
    const job = await task.send({});
    const { error, saved } = await finish(job);
    assert.deepEqual([/has restarted/.test(error ?? ""), saved?.length], [true, values + 1]);
    [first, fails] = [1, false];
    await job.retry();
    assert.match((await finish(job)).error ?? "", /an earlier run called sendOnAck .* resend the job/);
    first = 0;
    await job.retry();
    assert.equal((await finish(job)).state, "succeeded");
    assert.deepEqual(await numbersOf(bill), range(sizes.length));
  });
}

test("a recorder leaves a job every name for its own steps", async () => {
  const app = new Millpond({ startWorkers: false });
  record(app, { eager: true });
  const [task, bill] = [app.task("list", ONCE), app.queue("bills").task("bill", NUMBERED)];
  task.work(async (job) => {
    job.sendOnAck(bill, { n: 7 });
    await Promise.all(range(1000).map((page) => job.step(`page ${page}`, () => page)));
  });
  assert.equal((await (await task.send({})).status()).state, "succeeded");
  assert.deepEqual(await numbersOf(bill), [7]);
});

inEachMode("repeated part keys do not count against the limit of a send or an ack", async ({ app, finish }) => {
  const [scan, report] = [app.task("scan", { ...ONCE, ...NUMBERED }), app.task("report")];
  report.work(() => {});
  scan.work(({ data, sendOnAck }) => {
    for (const n of data.n === 0 ? range(1200) : []) sendOnAck(scan, { n: n % 5 }, { join: true, partKey: `${n % 5}` });
  });
  const after = range(1200).map(() => scan.message({ n: 0 }, { partKey: "0" }));
  const { state, parts } = await finish(await report.send({}, { after }));
  assert.deepEqual([state, parts?.total], ["succeeded", 5]);
});

inEachMode("a message that every broker would refuse fails at its sendOnAck", async ({ app, finish }) => {
  const [task, bill] = [app.task("list", ONCE), app.task("bill")];
  task.work(({ sendOnAck }) => {
    assert.throws(() => sendOnAck(bill, {}, { priority: 10 }), /priority is 10/);
    for (const n of range(17)) sendOnAck(app.topic(`topic-${n}`), {});
  });
  assert.match((await finish(await task.send({}))).error ?? "", /at most 16 topics/);
});

test("drain: at names the same moment in an ack, in its parts, and after a resume", async (t) => {
  const { app, broker } = await setUp(t);
  const [task, remind] = [app.task("plan", ONCE), app.queue("reminders").task("remind", NUMBERED)];
  const at = new Date(Date.now() + 3_600_000);
  let endedAt = 0;
  task.work(async (job) => {
    if (!job.saved("planned")) {
      job.sendOnAck(remind, { n: 0 }, { at });
      await job.save("planned", true);
      throw new Error("the database has restarted");
    }
    job.sendOnAck(remind, { n: 1 }, { at });
    job.sendOnAck(app.queue("reports").task("report"), {}, { after: [remind.message({ n: 2 }, { at })] });
    await sleep(300);
    endedAt = Date.now();
  });
  const job = await task.send({});
  await broker.drain(app);
  await job.retry();
  await broker.drain(app);
  // The broker's clock stands still, so each delay shows when it was computed.
  const reminders = await collect(remind.jobs());
  assert.equal(reminders.length, 3);
  for (const { id, sentAt } of reminders) {
    const { due } = await remind.handle(id).status();
    const computedAt = at.getTime() - (Number(due) - Number(sentAt));
    assert.ok(computedAt >= endedAt - 1 && computedAt <= Date.now() + 1, `${computedAt - endedAt} ms after the end`);
  }
});

test("a recorder decodes an earlier run's message with its own schema", async () => {
  const app = new Millpond({ startWorkers: false, logger: { warn() {} } });
  const recorder = record(app, { eager: true, throwErrors: false });
  const [task, remind] = [app.task("plan"), app.task("remind", { schema: z.object({ day: z.coerce.date() }) })];
  task.work(async (job) => {
    if (job.saved("planned")) return;
    job.sendOnAck(remind, { day: new Date(0) });
    await job.save("planned", true);
    throw new Error("the database has restarted");
  });
  await (await task.send({})).retry();
  assert.deepEqual(recorder.calls(remind), [{ day: new Date(0) }]);
});

// Uses the features of tasks, each with only the token that the manual gives its process. The arguments are the tokens.
import assert from "node:assert/strict";

import { Millpond, Reject } from "millpond";

import { collect, until } from "./typescript/support.js";

/** @type {string[]} */
const warnings = [];
const logger = { warn: (/** @type {string} */ text) => void warnings.push(text) };
const apps = process.argv.slice(2).map((token) => new Millpond({ token, logger }));
const [sender, reader, admin, runner, mourner] = apps;

/** @param {Millpond} app */
function declare(app) {
  const queue = app.queue("tasks", { priorities: true, topic: { maxMessages: 1000 } });
  return queue.task("step", { every: "1h", rate: "100/s" });
}

for (const app of [admin, runner]) {
  const step = declare(app);
  const worker = step.work((job) => {
    if ("isLast" in job.data) throw new Reject("the end");
    job.progress(1);
    job.sendOnAck(step, { isLast: true });
    return 7;
  });
  await worker.ready;
  const { id } = await declare(sender).send({}, { priority: 9, coalesceKey: "a", maxAttempts: 2 });
  assert.equal(await declare(reader).handle(id).result("1m"), 7);
  await until(() => worker.stats.rejected === 1);
  await worker.stop();
}
assert.equal((await collect(declare(reader).deadLetters())).length, 2);
assert.equal((await sender.queue("tasks").counts()).dead, 2);

const hook = mourner.queue("tasks").onDead(() => {});
await until(() => hook.stats.rejected === 2);

const step = declare(admin);
await step.pause();
await step.limit({ maxInFlight: 1 });
await step.resetLimits();
await step.resume();
assert.equal(await step.redrive(), 2);
assert.ok(await (await step.send({})).cancel());
await Promise.all(apps.map((app) => app.close()));
// A worker that only runs jobs says that it cannot apply the schedule.
const unexpected = warnings.filter((text) => !/Reject: the end|schedule tasks.step: .*app-runner/.test(text));
assert.deepEqual(unexpected, []);

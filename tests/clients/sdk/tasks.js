// An application with tasks, for test_sdk_tasks.py. tasks.py is its twin. With an argument it sends, and otherwise works.
import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";

import { Millpond, Retry } from "millpond";
import { z } from "zod";

/** @import { Job, Task } from "millpond" */

const app = new Millpond({ startWorkers: !process.argv[2] });
app.queue("tasks", { backoff: 10 });

/** @type {(job: Job<object>) => void} */
const report = (job) =>
  console.log(JSON.stringify({ event: job.task, attempt: job.attempt, last: job.lastAttempt, ...job.data }));

if (process.env.DEPLOYMENT === "old") {
  app.task("greet", { schema: z.strictObject({ who: z.string() }) }).work(report);
} else {
  const Order = z.strictObject({ order: z.int() });
  const tasks = {
    greet: app.task("greet", { schema: z.strictObject({ who: z.string(), loud: z.boolean().default(false) }) }),
    invoice: app.task("invoice", { schema: Order }),
    chain: app.task("chain", { schema: Order }),
    flaky: app.task("flaky", { maxAttempts: 2 }),
    stubborn: app.task("stubborn", { maxAttempts: 20 }),
    slow: app.task("slow", { maxAttempts: 1, processingTimeout: 300 }),
    crash: app.task("crash", { maxAttempts: 1 }),
    die: app.queue("mortal").task("die", { maxAttempts: 1 }),
    linger: app.queue("mortal").task("linger", { processingTimeout: 100, backoffInitial: "2h" }),
    patient: app.queue("hasty", { processingTimeout: 100 }).task("patient", { processingTimeout: "60s" }),
  };
  tasks.greet.work(report);
  tasks.invoice.work(report);
  tasks.chain.work((job) => job.sendOnAck(tasks.invoice, job.data));
  tasks.flaky.work((job) => {
    report(job);
    throw new Retry("busy", { code: 503 });
  });
  tasks.stubborn.work((job) => (job.attempt < 18 ? new Retry("not yet") : report(job)));
  tasks.slow.work((job) => once(job.signal, "abort"));
  tasks.crash.work(() => process.exit(7));
  tasks.die.work(() => process.exit(7));
  tasks.linger.work((job) => once(job.signal, "abort"));
  app.queue("mortal").onDead(({ task }) => console.log(JSON.stringify({ event: "dead", task })));
  tasks.patient.work((job) => sleep(700).then(() => report(job)));

  for (const [name, data, options] of JSON.parse(process.argv[2] ?? "[]")) {
    await /** @type {Record<string, Task<any>>} */ (tasks)[name].send(data, options);
  }
}

// Gives the example shop more jobs, when it is preloaded. They do what their headers say, and write each run to the journal.
import { appendFileSync, existsSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { inspect } from "node:util";
import { isMainThread } from "node:worker_threads";
import { z } from "zod";
import { pool } from "../../../examples/node-shop/database.js";
import { routes } from "../../../examples/node-shop/routes.js";
import { app } from "../../../examples/node-shop/tasks.js";

/** @import { Job } from "millpond" */

/** @type {[z.ZodType, (number: number) => unknown][]} */
const SAMPLES = [
  [z.unknown(), (number) => ({ number, text: 'é😀\n"' })],
  [z.object({ total: z.number(), at: z.coerce.date() }), (number) => ({ total: number / 100, at: new Date() })],
  [z.array(z.object({ dryRun: z.boolean().default(false), tenant: z.int() })), (tenant) => [{ dryRun: true, tenant }]],
];

const topics = Array.from({ length: Number(process.env.BAD_DAY_KINDS) }, (_, kind) =>
  app.topic(`kind-${kind}`, SAMPLES[kind % SAMPLES.length][0]),
);

class CrmDown extends Error {}

const resetPassword = app.task("reset_password");
const syncCrm = app.task("sync_crm", { maxAttempts: 1, outageFor: [CrmDown] });
const importRow = app.task("import_row", { schema: z.strictObject({ slow_until: z.number() }) });

routes["POST /jobs"] = async (form) => {
  const task = [resetPassword, syncCrm].find(({ name }) => name === form.kind);
  if (task) {
    const data = { number: Number(form.number) };
    return [200, { offset: (await task.send(data, { headers: form })).offset, value: inspect(data) }];
  }
  const kind = Number(form.kind);
  const value = SAMPLES[kind % SAMPLES.length][1](Number(form.number));
  const { offset } = await topics[kind].send(value, { headers: form, delay: 1000 * Number(form.delay) || undefined });
  return [200, { offset, value: inspect(value) }];
};

/** @type {(job: Job<unknown>, event: string, text?: string) => void} */
function note(job, event, text = "") {
  const entry = {
    event,
    number: Number(job.headers.number),
    pid: process.pid,
    at: Date.now() / 1000,
    text,
    deliveries: job.deliveries,
  };
  appendFileSync(String(process.env.BAD_DAY_JOURNAL), `${JSON.stringify(entry)}\n`);
}

/** @param {Job<unknown>} job */
async function handle(job) {
  note(job, "started", inspect(job.data));
  if (job.headers.action === "crash") process.exit(70);
  if (job.headers.action === "hang") await new Promise(() => {});
  try {
    await pool.query("SELECT 1");
  } catch (error) {
    note(job, "failed", String(error));
    throw error;
  }
  if (job.deliveries === 1) await sleep(1000 * Number(job.headers.seconds));
  note(job, "finished");
}

if (isMainThread && process.argv[1].endsWith("worker.js")) {
  for (const topic of topics) topic.work("run", handle);
  resetPassword.work(handle);
  syncCrm.work((job) => {
    note(job, "started", inspect(job.data));
    if (existsSync(String(process.env.BAD_DAY_CRM_OUTAGE))) throw new CrmDown("the CRM is down");
    note(job, "finished");
  });
  importRow.work(async (job) => {
    if (Date.now() / 1000 < job.data.slow_until) await sleep(1000);
    note(job, "finished");
  });
}

// The TypeScript program of test_languages.py, which describes its tasks and steps. app.py and app.rs are its twins.
import { existsSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

import { Millpond } from "millpond";
import { z } from "zod";

const app = new Millpond({ startWorkers: !process.argv[2] });

const Line = z.strictObject({ item: z.string(), count: z.int(), note: z.string().nullable() });
const Order = z.strictObject({
  paid: z.boolean(),
  lines: z.array(Line),
  tags: z.record(z.string(), z.array(z.string())),
});
const Values = z.strictObject({
  data: z.base64().nullish(),
  time: z.coerce.date().nullish(),
  amount: z.string().nullish(),
  integer: z.int().nullish(),
  large: z.string().nullish(),
  real: z.number().nullish(),
  text: z.string().nullish(),
  order: Order.nullish(),
});
const Echoed = z.object({ seen: z.record(z.string(), z.unknown()), values: Values });
const Ping = process.env.DEPLOYED ? z.strictObject({ dry_run: z.boolean().default(false) }) : z.strictObject({});

/**
 * For each argument that is not its own meaning, the functions from its meaning to its value, and back.
 * @type {Record<string, ((given: any) => unknown)[]>}
 */
const CONVERSIONS = {
  data: [(bytes) => Buffer.from(bytes).toString("base64"), (text) => [...Buffer.from(text, "base64")]],
  time: [(ms) => new Date(ms), (date) => date.getTime()],
  integer: [Number, String],
  real: [
    (bits) => Buffer.from(bits, "hex").readDoubleBE(),
    (real) => Buffer.from(Float64Array.of(real).buffer).reverse().toString("hex"),
  ],
};
const [TO_VALUE, TO_MEANING] = [0, 1];

/** @type {(fields: object, direction: number) => Record<string, unknown>} */
function convert(fields, direction) {
  const present = Object.entries(fields).filter(([, given]) => given !== null && given !== undefined);
  return Object.fromEntries(present.map(([name, given]) => [name, CONVERSIONS[name]?.[direction](given) ?? given]));
}

/** @type {(event: string, fields: object) => void} */
const report = (event, fields) => console.log(JSON.stringify({ event, ...fields }));

/** @param {string} path */
async function waitFor(path) {
  while (!existsSync(path)) await sleep(50);
}

/** @param {string} language */
function declare(language) {
  return {
    echo: app.task(`${language}.echo`, { schema: Values, result: Echoed }),
    hold: app.task(`${language}.hold`, { schema: z.strictObject({ until: z.string() }), result: z.string() }),
    ping: app.task(`${language}.ping`, { schema: Ping, result: z.string() }),
  };
}

const own = declare("typescript");
/** @type {Record<string, Record<string, import("millpond").Task<any, any>>>} */
const tasks = { python: declare("python"), typescript: own, rust: declare("rust") };

if (process.argv[2]) {
  const jobs = [];
  for (const step of JSON.parse(process.argv[2])) {
    if (step.after) await waitFor(step.after);
    const [language, name] = step.task.split(".");
    if (step.id) {
      jobs.push(tasks[language][name].handle(step.id));
    } else {
      const data = convert(step.arguments ?? {}, TO_VALUE);
      const job = await tasks[language][name].send(data, { idempotencyKey: step.key });
      report("sent", { id: job.id, duplicate: job.duplicate });
      jobs.push(job);
    }
  }
  const results = await Promise.all(jobs.map((job) => job.result("1m")));
  const shown = results.map((it) => (it.values ? { seen: it.seen, returned: convert(it.values, TO_MEANING) } : it));
  report("results", { results: shown });
} else {
  own.echo.work(({ id, data }) => {
    report("ran", { task: "typescript.echo", id });
    // It has a large integer only as text, which the others would not accept as an integer.
    return { seen: convert(data, TO_MEANING), values: { ...data, large: undefined } };
  });
  own.hold.work(async ({ id, data }) => {
    report("ran", { task: "typescript.hold", id });
    await waitFor(data.until);
    return "typescript";
  });
  own.ping.work(({ id, data }) => {
    report("ran", { task: "typescript.ping", id });
    return "dry_run" in data && data.dry_run ? "typescript, dry run" : "typescript";
  });
}

if (process.env.RESUMES) {
  const note = app.queue("notes").task("note");
  const resume = app.queue("resumes").task("resume", { schema: z.object({ padding: z.int() }), maxAttempts: 1 });
  resume.work(async ({ data: { padding }, sendOnAck, step, save, saved }) => {
    const cursor = { page: 1, at: ["é", 0.5, null] };
    sendOnAck(note, { text: "outside" });
    await step("mail", () => {
      const text = "mail" + " ".repeat(padding);
      sendOnAck(note, { text }, { delay: "1s", ttl: "1h", backoffInitial: "2s", priority: 7, key: "k" });
      sendOnAck(note, { text: "debounced" }, { coalesceKey: "c", debounce: "1s", debounceMax: "2s" });
      sendOnAck(note, { text: "follow-up" }, { after: [note.message({ text: "part" })] });
    });
    const isFirst = !saved("cursor");
    if (isFirst) {
      sendOnAck(note, { text: "round" });
      await save("cursor", cursor);
    }
    sendOnAck(note, { text: "repeat" });
    await save("cursor", cursor);
    if (isFirst) throw new Error("the first run fails");
  });
}

// Drives the TypeScript library for the tests that both libraries share. `scenario.py` is its counterpart.
//
// usage: node scenario.js COMMAND JSON      It prints its events as JSON lines.
import { existsSync, readFileSync, writeSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

import { bytes, Millpond, MillpondError, Reject, Release, Retry, SendManyError } from "millpond";

/** @import { Around, Job, SendOptions, SendResult } from "millpond" */

const [command = "", argument = "{}"] = process.argv.slice(2);
const options = JSON.parse(argument);

/** @type {(ms: number) => void} */
const block = (ms) => void Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);

/** @type {(event: string, fields?: object) => void} */
function emit(event, fields) {
  let line = Buffer.from(`${JSON.stringify({ event, pid: process.pid, ...fields })}\n`);
  while (line.length > 0) {
    try {
      line = line.subarray(writeSync(1, line));
    } catch (error) {
      if (Object(error).code !== "EAGAIN") throw error;
      block(1);
    }
  }
}

/** @type {(data: Uint8Array | undefined) => string | null} */
const base64 = (data) => (data ? Buffer.from(data).toString("base64") : null);

/** @type {Around} */
const around = async (job, run) => {
  emit("before", { offset: job.offset });
  let ok = false;
  try {
    await run();
    ok = true;
  } finally {
    emit("after", { offset: job.offset, ok });
  }
};

/** @type {(value: any) => any} */
function parseOrder(value) {
  if (value?.id === undefined) throw new TypeError("an order needs an id");
  return value;
}

/** @type {Record<string, (job: Job<any>, app: Millpond) => unknown>} */
const actions = {
  sleep: ({ data }) => sleep(data.ms),
  block: ({ data }) => block(data.ms),
  async hold({ data }) {
    while (!existsSync(data.path)) await sleep(20);
  },
  async await_signal({ data, signal }) {
    if (!signal.aborted) await new Promise((resolve) => signal.addEventListener("abort", resolve));
    emit("signalled", { id: data.id, reason: signal.reason.reason });
  },
  async touch(job) {
    for (const end = Date.now() + job.data.ms; Date.now() < end; await sleep(100)) job.extend();
  },
  fail() {
    throw new Error("card declined");
  },
  reject() {
    throw new Reject("nothing to charge", { code: 422 });
  },
  retry({ data }) {
    throw new Retry("busy", { after: data.ms, code: 503 });
  },
  release({ data, deliveries }) {
    if (deliveries === 1) throw new Release({ after: data.ms });
  },
  crash: () => process.kill(process.pid, "SIGKILL"),
  forward(job, app) {
    for (let sent = 0; sent < (job.data.copies ?? 1); sent++) {
      job.sendOnAck(app.topic(job.data.topic ?? "invoices"), { id: job.data.id });
    }
    if (job.data.fail_times >= job.attempt) throw new Error("card declined");
  },
  send: ({ data }, app) => app.topic("invoices").send({ id: data.id }),
};

/** @type {(job: Job<any>, app: Millpond) => Promise<void>} */
async function handle(job, app) {
  const { data, offset, attempt, deliveries, headers } = job;
  const [key, traceparent] = [job.key ?? null, job.traceContext.traceparent ?? null];
  const delivery = { offset, attempt, deliveries, last_attempt: job.lastAttempt, message_id: job.id };
  emit("start", { id: data.id, ...delivery, key, headers, traceparent });
  if (data.do && attempt <= (data.times ?? Infinity)) await actions[data.do](job, app);
  emit("end", { id: data.id });
}

/** @type {(job: Job<Uint8Array>) => void} */
function handleRaw(job) {
  const headers_base64 = Object.fromEntries(job.headerList.map(([name, value]) => [name, base64(value)]));
  emit("start", { data_base64: base64(job.data), key_base64: base64(job.keyBytes), headers_base64 });
}

/**
 * Turns the HTTP API's names, such as `lease_ms`, into the library's.
 * @type {(fields: object) => any}
 */
function renamed(fields) {
  /** @type {(name: string) => string} */
  const rename = (name) => name.replace(/_ms$/, "").replace(/_(.)/g, (_, letter) => letter.toUpperCase());
  return Object.fromEntries(Object.entries(fields).map(([name, value]) => [rename(name), value]));
}

/** @type {(message: any) => { payload: Uint8Array, options: SendOptions }} */
function parseMessage({ payload_base64, key_base64, headers, headers_base64 = {}, ...rest }) {
  const binary = Object.entries(headers_base64).map(([name, value]) => [name, Buffer.from(value, "base64")]);
  const options = { ...renamed(rest), headers: { ...headers, ...Object.fromEntries(binary) } };
  if (key_base64) options.key = Buffer.from(key_base64, "base64");
  return { payload: Buffer.from(payload_base64, "base64"), options };
}

/** @type {(result: SendResult | MillpondError, index: number) => void} */
function report(result, index) {
  if (!(result instanceof Error)) return emit("sent", { index, ...result });
  const { status = null, code = null, message } = result;
  emit("failed", { index, status, code, message, ambiguous: result.class === "ambiguous" });
}

/** @type {Record<string, (app: Millpond) => Promise<unknown>>} */
const commands = {
  work(app) {
    const { concurrency, drain_timeout_ms: drainTimeout, settings = {} } = options;
    const work = { concurrency, drainTimeout, ...renamed(settings) };
    if (options.raw) return app.topic("orders", bytes).work("billing", work, handleRaw).done;
    const handler = (/** @type {Job<any>} */ job) => handle(job, app);
    const workers = [app.topic("orders", parseOrder).work("billing", work, handler)];
    for (let kind = 0; kind < (options.kinds ?? 0); kind++) {
      workers.push(app.topic(`kind-${kind}`, parseOrder).work("billing", { drainTimeout }, handler));
    }
    return Promise.all(workers.map(({ done }) => done));
  },
  async send(app) {
    const orders = app.topic("orders", bytes);
    /** @type {ReturnType<typeof parseMessage>[]} */
    const messages = JSON.parse(readFileSync(options.messages_file, "utf8")).map(parseMessage);
    /** @type {(message: (typeof messages)[0], index: number) => Promise<void>} */
    const send = async ({ payload, options }, index) =>
      report(await orders.send(payload, options).catch((error) => error), index);
    if (options.mode === "concurrent") return Promise.all(messages.map(send));
    if (options.mode === "many") {
      const payloads = messages.map(({ payload }) => payload);
      const results = await orders
        .sendMany(payloads, (_, index) => messages[index].options)
        .catch((error) => (error instanceof SendManyError ? error.results : Promise.reject(error)));
      return results.forEach(report);
    }
    for (const [index, message] of messages.entries()) await send(message, index);
  },
  async dead(app) {
    for await (const { offset, reason, error, code, payload } of app.topic("orders").deadLetters("billing")) {
      emit("dead", { offset, reason, error, code, data_base64: base64(payload) });
    }
  },
  redrive: (app) => app.topic("orders").redrive("billing"),
  async request(app) {
    emit("response", { body: await app.request(options.method, options.path, options.body ?? undefined) });
  },
};

try {
  const app = new Millpond({
    sendTimeout: options.send_timeout_ms,
    around: options.hook ? around : undefined,
    concurrency: options.worker_concurrency,
    only: options.only,
    exclude: options.exclude,
    logger: { warn: console.warn, error: (message) => console.error("ERROR", message) },
  });
  await commands[command](app);
  await app.close();
  process.exit(0);
} catch (error) {
  emit("error", { message: Object(error).message, status: (error instanceof MillpondError && error.status) || null });
  process.exit(1);
}

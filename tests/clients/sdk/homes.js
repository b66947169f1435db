// A queue with the homes in HOMES, for test_sdk_homes.py. homes.py is its twin.
import { setTimeout as sleep } from "node:timers/promises";

import { Millpond } from "millpond";

const { HOMES = "", LIMIT, SLOTS, TIMEOUT_S = 60 } = process.env;
const [cluster, ...alsoOn] = HOMES.split(" ");
const app = new Millpond({
  clusters: { bulk: {}, unused: {} },
  concurrency: Number(LIMIT) || undefined,
  sendTimeout: `${Number(TIMEOUT_S)}s`,
});
const queue = app.queue("imports", { cluster, alsoOn, ...(SLOTS && { concurrency: Number(SLOTS) }) });
/** @type {import("millpond").Task<{ label: string }>} */
const row = queue.task("row", { maxAttempts: 1, maxInFlight: 99 });
if (!process.env.NO_SCHEDULE) row.schedule("hourly", { every: "1h", data: { label: "slot" } });
let running = 0;

/** @type {(event: string, fields: object) => void} */
const report = (event, fields) => console.log(JSON.stringify({ event, ...fields }));

/** @type {Record<string, (value: string) => Promise<unknown>>} */
const calls = {
  send: async (key) => (await row.send({ label: key }, { idempotencyKey: key })).offset,
  cancel: (id) => row.handle(id).cancel(),
  result: (id) => row.handle(id).result("60s"),
  state: async (id) => (await row.handle(id).status()).state,
  find: async (id) => (await app.handle(id).status()).state,
  key: async (idempotencyKey) => (await row.handle({ idempotencyKey }).status()).id,
  wait: async (idempotencyKey) => (await row.handle({ idempotencyKey }).wait("100s")).state,
  unfinished: async () => (await queue.counts()).unfinished,
  async dead() {
    const clusters = [];
    for await (const one of row.deadLetters()) clusters.push(one.cluster);
    return clusters;
  },
  redrive: (limit) => row.redrive({ limit: Number(limit) }),
  offset: async (cluster) => (await app.topic("imports").redrive("run", { offsets: [0], cluster })).total,
  pause: () => row.pause(),
  order: async () => app.queue("imports", { order: "key" }).name,
  also_on: async (cluster) => app.queue("imports", { alsoOn: [cluster] }).name,
};

if (process.argv[2] === "work") {
  row.work(async ({ data: { label }, sendOnAck }) => {
    report("row", { label, running: ++running });
    await sleep(50);
    running--;
    if (label === "parent") sendOnAck(row, { label: "child" });
    if (label === "bad") throw new Error(label);
    return label;
  });
  queue.onDead(({ id }) => report("dead", { id }));
} else {
  for (const [name, value] of process.argv.slice(2).map((argument) => argument.split("="))) {
    report("call", { value: (await calls[name](value).catch((error) => `error: ${error.message}`)) ?? null });
  }
  await app.close();
}

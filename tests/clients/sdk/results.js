// An application whose tasks have results, for test_sdk_results.py. results.py is its twin.
import { existsSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

import { Millpond } from "millpond";
import { z } from "zod";

const app = new Millpond();

const total = app.task("total", {
  schema: z.object({ items: z.array(z.int()) }),
  result: z.object({ total: z.int() }),
});
total.work(({ data }) => ({ total: data.items.reduce((sum, item) => sum + item, 0) }));
app
  .task("text", { schema: z.object({ size: z.int(), fill: z.string().default("x") }) })
  .work(({ data }) => data.fill.repeat(data.size));
app.task("unencodable").work(() => 1n);
app.task("private", { keepResult: false }).work(() => "secret");
app.task("chain").work((job) => {
  job.sendOnAck(total, { items: [1, 2] });
  return 7;
});
app.task("busy", { schema: z.object({ until: z.string() }) }).work(async ({ data, progress }) => {
  progress("x".repeat(2000));
  for (let done = 1; !existsSync(data.until); done++) {
    progress({ done });
    await sleep(2);
  }
  return true;
});

/** @type {(depth: number) => never} */
function descend(depth) {
  if (depth) descend(depth - 1);
  throw new RangeError(`too deep ${"x".repeat(1500)}`);
}

app.task("failing", { maxAttempts: 1 }).work(() => {
  try {
    descend(2);
  } catch (cause) {
    throw new Error("outer", { cause });
  }
});
app.topic("orders").work("billing", () => "ignored");

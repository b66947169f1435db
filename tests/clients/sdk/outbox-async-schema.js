// Sends numbers through an outbox with an asynchronous format, for test_sdk_outbox.py. Each is checked for that many ms.
import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";

import { Millpond } from "millpond";
import pg from "pg";

const waits = new Millpond({ exactPayloads: true }).topic("waits", (ms) =>
  Number(ms) < 0 ? Promise.reject(new Error("negative")) : sleep(Number(ms), ms),
);
const outbox = new pg.Client({ connectionString: process.env.DATABASE_URL });
await outbox.connect();

await outbox.query("BEGIN");
await assert.rejects(waits.sendMany([1, -1], { outbox }), /negative/);
await Promise.all([50, 2].map((ms) => waits.send(ms, { outbox })));
await outbox.query("COMMIT");

for (const [end, ms] of Object.entries({ ROLLBACK: 30, COMMIT: 40 })) {
  await outbox.query("BEGIN");
  await Promise.all([waits.send(ms, { outbox }), outbox.query(end)]);
}
await waits.send(5, { outbox });
await outbox.end();

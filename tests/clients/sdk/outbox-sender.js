// Makes sends in one transaction for test_sdk_outbox.py, and prints the error of each, or null.
//
// usage: node outbox-sender.js < JSON      A send is a message, or a list for sendMany. Bytes are { base64 }.
import assert from "node:assert/strict";
import { text } from "node:stream/consumers";

import { bytes, Millpond } from "millpond";
import pg from "pg";

const { api, url, table, trace, commit, sends } = JSON.parse(await text(process.stdin), (_, value) =>
  value?.base64 === undefined ? value : Buffer.from(value.base64, "base64"),
);
const app = new Millpond({ api, outboxTable: table, traceContext: () => trace });
const orders = app.topic("orders", bytes);

/** @type {(message: any) => import("millpond").OutboxOptions} */
function optionsOf(message) {
  const entries = Object.entries(message).filter(([name]) => name !== "data");
  return Object.fromEntries(
    entries.map(([name, value]) => [
      name.replace(/_(.)/g, (_, letter) => letter.toUpperCase()),
      /^(delay|debounce)/.test(name) ? value * 1000 : value,
    ]),
  );
}

/** @type {(send: any, outbox: pg.PoolClient) => Promise<undefined>} */
function insert(send, outbox) {
  if (!Array.isArray(send)) return orders.send(send.data, { ...optionsOf(send), outbox });
  const values = send.map(({ data }) => data);
  if (send.every((message) => Object.keys(message).length === 1)) return orders.sendMany(values, { outbox });
  return orders.sendMany(values, (_, index) => optionsOf(send[index]), { outbox });
}

const errors = [];
if (url) {
  const pool = new pg.Pool({ connectionString: url });
  const client = await pool.connect();
  await client.query("BEGIN");
  // @ts-expect-error A pool would insert outside the transaction.
  await assert.rejects(orders.send(Buffer.of(), { outbox: pool }), /outbox is a pool/);
  // @ts-expect-error A missing client must not lead to a direct send.
  await assert.rejects(orders.send(Buffer.of(), { outbox: null }), /must be the pg client/);
  await assert.rejects(orders.send(Buffer.of(), { outbox: undefined }), /must be the pg client/);
  await assert.rejects(orders.sendMany([Buffer.of()], { outbox: undefined }), /must be the pg client/);
  // @ts-expect-error The outbox has no column for it.
  await assert.rejects(orders.send(Buffer.of(), { outbox: client, ttl: 1 }), /ttl/);
  for (const send of sends) errors.push((await insert(send, client).catch((error) => error.message)) ?? null);
  await client.query(commit ? "COMMIT" : "ROLLBACK");
  client.release();
  await pool.end();
} else {
  for (const message of sends.flat()) await orders.send(message.data, optionsOf(message));
}
console.log(JSON.stringify(errors));

// These tests need no broker. They add orders, so point DATABASE_URL at a database for tests.
import assert from "node:assert/strict";
import { readFile, rm } from "node:fs/promises";
import { test } from "node:test";
import { record } from "millpond/testing";
import "./migrate.js";
import { routes } from "./routes.js";
import { app, charge } from "./tasks.js";
import "./worker.js"; // With NODE_ENV=test, this only registers the handlers.

/** @type {(route: string, form?: Record<string, string>) => Promise<any>} */
const call = async (route, form = {}) => (await routes[route](form))[1];

test("an order is charged and confirmed", async () => {
  const recorder = record(app);
  const { id } = await call("POST /orders", { email: "ada@example.com", cents: "250" });
  assert.deepEqual(recorder.calls(charge), [{ orderId: id, cents: 250 }]);
  await recorder.run();
  assert.equal((await call("GET /orders", { id })).state, "confirmed");
});

test("an export has its file once it has run", async (t) => {
  const recorder = record(app);
  const order = await call("POST /orders", { email: "ada@example.com", cents: "250" });
  recorder.clear();
  const { id } = await call("POST /exports");
  assert.equal((await call("GET /exports", { id })).state, "ready");
  await recorder.run();
  const { file } = await call("GET /exports", { id });
  t.after(() => rm(file));
  assert.ok((await readFile(file, "utf8")).endsWith(`${order.id},250,placed\r\n`));
});

// Sentry and OpenTelemetry, with no hook. Nothing leaves the process.
import assert from "node:assert/strict";
import { test } from "node:test";

import { context, propagation, trace } from "@opentelemetry/api";
import { NodeTracerProvider } from "@opentelemetry/sdk-trace-node";
import * as Sentry from "@sentry/node";
import { Release } from "millpond";

import { setUp, until } from "./support.js";

test("Sentry gets one event for each dead job, with its own scope and its sender's trace", async (t) => {
  /** @type {Sentry.ErrorEvent[]} */
  const events = [];
  Sentry.init({
    dsn: "http://key@127.0.0.1/1",
    defaultIntegrations: false,
    tracesSampleRate: 1,
    transport: () => ({ send: async () => ({}), flush: async () => true }),
    beforeSend: (event) => (events.push(event), null),
  });
  const { app } = await setUp(t, "real", {
    logger: { warn() {}, error: (_, error) => Sentry.captureException(error) },
  });
  const fail = app.task("fail", { maxAttempts: 2, backoffInitial: 10 });
  const traceId = await Sentry.startSpan({ name: "request" }, async (span) => {
    await fail.sendMany([{ id: "ada" }, { id: "bob" }, {}]);
    return span.spanContext().traceId;
  });
  const worker = fail.work(({ data }) => {
    const { id } = Object(data);
    if (id) Sentry.setUser({ id });
    throw new Error(id ?? "sweep");
  });
  await until(() => events.length >= 3);
  await worker.stop();
  await Sentry.flush();
  assert.deepEqual(events.map(({ exception, user }) => [exception?.values?.[0].value, user?.id]).sort(), [
    ["ada", "ada"],
    ["bob", "bob"],
    ["sweep", undefined],
  ]);
  for (const { contexts, transaction } of events) {
    assert.deepEqual([contexts?.trace?.trace_id, contexts?.millpond?.attempt, transaction], [traceId, 2, "fail"]);
  }

  // Only the broker knows that this release is the last.
  const orders = app.topic("orders");
  orders.work("billing", { maxAttempts: 1, maxDeliveries: 2 }, () => (Sentry.setUser({ id: "eve" }), new Release()));
  await orders.send(1);
  await until(() => events.length > 3);
  assert.equal(events[3].user?.id, "eve");
});

test("a task runs in its sender's trace, unless telemetry is off", async (t) => {
  for (const api of [context, propagation, trace]) api.disable();
  new NodeTracerProvider().register();
  const { broker, app } = await setUp(t);
  app.task("traced").work(() => trace.getActiveSpan()?.spanContext().spanId);
  const spanId = await trace.getTracer("shop").startActiveSpan("request", async (span) => {
    for (const sender of [app, broker.app({ telemetry: false })]) await sender.task("traced").send({});
    return span.spanContext().spanId;
  });
  const results = (await broker.drain(app)).map(({ result }) => result);
  assert.deepEqual(results, [spanId, undefined]);
});

test("a faulty propagator fails neither a send nor a job", async (t) => {
  const fail = () => assert.fail("faulty");
  propagation.disable();
  propagation.setGlobalPropagator({ inject: fail, extract: fail, fields: () => [] });
  const { broker, app, orders, warnings } = await setUp(t);
  orders.work("billing", () => {});
  await orders.send(1, { headers: { traceparent: "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01" } });
  assert.deepEqual([(await broker.drain(app))[0].outcome, warnings.length], ["ack", 1]);
});

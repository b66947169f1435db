// Joins jobs to Sentry and OpenTelemetry, if the application has set them up.
//
// It imports neither, so it also works in a bundle. Both keep their state in a global for the copies of their packages.

import { AsyncResource } from "node:async_hooks";

import { SENTRY_TRACE_HEADER, type TraceContext, type TraceHeaders } from "../content.js";
import { messageOf } from "../errors.js";
import type { RunningJob } from "./job.js";

type Carrier = Record<string, string | undefined>;

interface OpenTelemetry {
  context?: { active(): unknown; with<T>(context: unknown, run: () => T): T };
  propagation?: {
    inject(context: unknown, carrier: Carrier, setter: typeof ACCESSOR): void;
    extract(context: unknown, carrier: Carrier, getter: typeof ACCESSOR): unknown;
  };
}

/** Sentry's strategy for asynchronous contexts, since its version 8. It has the optional methods if it uses OpenTelemetry. */
interface Sentry {
  getCurrentScope(): SentryScope;
  withIsolationScope<T>(run: (scope: SentryScope) => T): T;
  getTraceData?(): Carrier;
  continueTrace?<T>(headers: { sentryTrace: string | undefined; baggage: string | undefined }, run: () => T): T;
}

interface SentryScope {
  getClient(): { getDsn(): unknown; getOptions(): { tracesSampleRate?: number; tracesSampler?: unknown } } | undefined;
  getScopeData(): { span?: { spanContext(): { traceId: string; spanId: string; traceFlags: number } } };
  getPropagationContext(): { traceId: string; sampled?: boolean };
  setPropagationContext(context: object): void;
  setTransactionName(name: string): void;
  setContext(name: string, fields: object): void;
  captureException(error: unknown): void;
}

const OPEN_TELEMETRY = Symbol.for("opentelemetry.js.api.1");
const SENTRY_TRACE = /^([\da-f]{32})-([\da-f]{16})(?:-([01]))?$/;
const ACCESSOR = {
  keys: (carrier: Carrier) => Object.keys(carrier),
  get: (carrier: Carrier, name: string) => carrier[name],
  set: (carrier: Carrier, name: string, value: string) => void (carrier[name] = value),
};

const globals = globalThis as {
  [OPEN_TELEMETRY]?: OpenTelemetry;
  __SENTRY__?: { version?: string } & Record<string, { acs?: Sentry } | undefined>;
};

/** Keeps a faulty propagator, or a version with another structure, from failing a send or a job. */
export function guarded<T>(warn: (message: string) => void, use: () => T): T | undefined {
  try {
    return use();
  } catch (error) {
    warn(`cannot use Sentry or OpenTelemetry: ${messageOf(error)}; to leave them alone, pass telemetry: false`);
    return undefined;
  }
}

/** Returns the context of OpenTelemetry's active span. */
export function activeTrace(): TraceContext | undefined {
  const api = globals[OPEN_TELEMETRY];
  if (!api?.context || !api.propagation) return undefined;
  const carrier: Carrier = {};
  api.propagation.inject(api.context.active(), carrier, ACCESSOR);
  return carrier.traceparent ? carrier : undefined;
}

/** Adds Sentry's header to the context of a new message. */
export function withSentryTrace(trace: TraceContext | undefined): TraceHeaders | undefined {
  const sentry = activeSentry();
  if (!sentry) return trace;
  const header = sentry.getTraceData?.()[SENTRY_TRACE_HEADER] ?? sentryTraceOf(sentry.getCurrentScope());
  return { ...trace, [SENTRY_TRACE_HEADER]: header };
}

export function hasTelemetry(): boolean {
  return globals[OPEN_TELEMETRY] !== undefined || globals.__SENTRY__ !== undefined;
}

/** Runs a job in its sender's trace, and in a scope of Sentry that no other job shares. */
export function inJobScope<T>(job: RunningJob<unknown>, run: () => T): T {
  const sentry = activeSentry();
  if (!sentry) return inSendersTrace(job, run);
  const scoped = () => {
    job.scope = new AsyncResource("MillpondJob");
    return inSendersTrace(job, run);
  };
  return sentry.withIsolationScope((scope) => {
    const { id, topic, subscription, task, attempt, headers } = job;
    const sentryTrace = headers[SENTRY_TRACE_HEADER];
    scope.setTransactionName(task ?? `${topic}/${subscription}`);
    scope.setContext("millpond", { id, topic, subscription, task, attempt });
    if (sentry.continueTrace) return sentry.continueTrace({ sentryTrace, baggage: headers.baggage }, scoped);
    const [, traceId = randomHex(32), parentSpanId, flag] = SENTRY_TRACE.exec(sentryTrace ?? "") ?? [];
    const sampled = flag === undefined ? undefined : flag === "1";
    sentry.getCurrentScope().setPropagationContext({ traceId, parentSpanId, sampled, sampleRand: Math.random() });
    return scoped();
  });
}

/** Sentry ignores an error that it already has, so a logger or a hook that reports it too adds no event. */
export function reportDeath(error: unknown): void {
  activeSentry()?.getCurrentScope().captureException(error);
}

function inSendersTrace<T>({ traceContext }: RunningJob<unknown>, run: () => T): T {
  const { context, propagation } = globals[OPEN_TELEMETRY] ?? {};
  if (!context || !propagation || !traceContext.traceparent) return run();
  return context.with(propagation.extract(context.active(), { ...traceContext }, ACCESSOR), run);
}

function activeSentry(): Sentry | undefined {
  const carrier = globals.__SENTRY__;
  const sentry = carrier?.[carrier.version ?? ""]?.acs;
  return sentry?.getCurrentScope().getClient()?.getDsn() ? sentry : undefined;
}

function sentryTraceOf(scope: SentryScope): string {
  const { tracesSampleRate, tracesSampler } = scope.getClient()?.getOptions() ?? {};
  const span = scope.getScopeData().span?.spanContext();
  // Without tracing, a span is a placeholder, and must not keep the worker from sampling.
  if (span && (tracesSampleRate ?? tracesSampler) !== undefined)
    return `${span.traceId}-${span.spanId}-${span.traceFlags & 1}`;
  const { traceId, sampled } = scope.getPropagationContext();
  return `${traceId}-${randomHex(16)}${sampled === undefined ? "" : `-${Number(sampled)}`}`;
}

function randomHex(digits: number): string {
  return crypto.randomUUID().replaceAll("-", "").slice(0, digits);
}

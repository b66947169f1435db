// Warns of what an application declares and no worker carries out: a schedule, or a queue.
//
// Senders and workers share their declarations, so one that this process leaves alone may well be another's. The broker
// is therefore asked first, and nothing is reported if that fails.

import type { Client } from "../client.js";
import { clearTimeout, setTimeout } from "../clock.js";
import { subscriptionPath } from "../declare.js";
import { ErrorCode, toMillpondError } from "../errors.js";
import type { Counts } from "../handle.js";
import { listAll } from "../pages.js";
import { SUBSCRIPTION } from "../task.js";

/** The time that a process has to start its workers. */
const START_MS = 10_000;
const REPEAT_MS = 60_000;
const CALL = { retryMs: 0, timeoutMs: 10_000 };
const CALL_AT_END = { retryMs: 0, timeoutMs: 1000 };

/** The watches that have something to report before the process exits. They share one listener. */
const pending = new Set<ScheduleWatch>();
const reportAll = () => pending.forEach((watch) => void watch.report());

/** The schedules of a client that has no worker. */
export class ScheduleWatch {
  readonly #schedules = new Map<string, { home: Client; topic: string }>();
  #timer: ReturnType<typeof setTimeout> | undefined;

  note(home: Client, topic: string, name: string): void {
    this.#schedules.set(name, { home, topic });
    if (pending.size === 0) process.on("beforeExit", reportAll);
    pending.add(this);
    this.#timer ??= later(() => this.report(CALL), START_MS);
  }

  /** Forgets the schedules, as when a worker starts, which declares them. */
  clear(): void {
    clearTimeout(this.#timer);
    this.#timer = undefined;
    this.#schedules.clear();
    if (pending.delete(this) && pending.size === 0) process.off("beforeExit", reportAll);
  }

  /** Never rejects. */
  async report(call = CALL_AT_END): Promise<void> {
    // A program that has also sent jobs is an ordinary sender, which may be deployed before its workers.
    const schedules = [...this.#schedules].filter(([, { home }]) => !home.hasConnected);
    this.clear();
    const existing = new Map<string, Set<string> | undefined>();
    for (const [name, { home, topic }] of schedules) {
      if (!existing.has(topic)) existing.set(topic, await schedulesOf(home, topic, call));
      if (existing.get(topic)?.has(name) === false) home.warnOfSchedule(name);
    }
  }
}

/** Warns of each queue that has jobs and no worker. Returns a function that ends the search. */
export function lookForUnservedQueues(queues: () => { client: Client; name: string }[]): () => void {
  const concluded = new Set<string>();
  const look = async () => {
    timer = later(look, REPEAT_MS);
    for (const { client, name } of queues().filter(({ name }) => !concluded.has(name))) {
      try {
        if (!(await isUnserved(client, name))) continue;
        client.warnOnce(`the queue ${name} has jobs, but no worker; call work for its tasks, or start its worker`);
        concluded.add(name);
      } catch (thrown) {
        const error = toMillpondError(thrown);
        if (!error.isTemporary && error.code !== ErrorCode.UnknownTopic) concluded.add(name);
      }
    }
  };
  let timer = later(look, START_MS);
  return () => clearTimeout(timer);
}

function later(run: () => Promise<void>, ms: number): ReturnType<typeof setTimeout> {
  const timer = setTimeout(() => void run(), ms);
  // A test's fake timer may be a number.
  (timer as Partial<NodeJS.Timeout>).unref?.();
  return timer;
}

async function isUnserved({ connection }: Client, topic: string): Promise<boolean> {
  const get = <T>(path: string) => connection.json<T>("GET", path, undefined, CALL);
  const { workers } = await get<{ workers: unknown[] }>(`/v1/workers?topic=${encodeURIComponent(topic)}`);
  if (workers.length > 0) return false;
  // A worker that cannot register still has running jobs while any are ready.
  const { ready, running } = await get<Counts>(`${subscriptionPath(topic, SUBSCRIPTION)}/counts`);
  return ready > 0 && running === 0;
}

/** Returns undefined if the broker cannot be asked. */
async function schedulesOf(home: Client, topic: string, call: typeof CALL): Promise<Set<string> | undefined> {
  const names = new Set<string>();
  try {
    const listed = listAll<{ name: string }>(home.connection, "/v1/schedules", new URLSearchParams({ topic }), call);
    for await (const { name } of listed) names.add(name);
  } catch (error) {
    if (toMillpondError(error).code !== ErrorCode.UnknownTopic) return undefined;
  }
  return names;
}

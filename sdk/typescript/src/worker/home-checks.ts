// Warns of the limits that several homes multiply, and of the schedules that a move has left running.

import type { Client } from "../client.js";
import { clearTimeout, setTimeout } from "../clock.js";
import { ATTEMPT_TIMEOUT_MS } from "../connection.js";
import { toMillpondError } from "../errors.js";
import { listAll } from "../pages.js";
import { snakeCase } from "../settings.js";
import { Router } from "./router.js";
import type { Runner } from "./runner.js";

const PER_CLUSTER = ["rate", "ratePerKey", "maxInFlight", "maxInFlightPerKey", "breakerAfter"];
const RETRY_MS = 15_000;

export function warnOfLimits({ config: { subscription, route }, warn }: Runner, homes: number): void {
  const owners = [subscription.settings, ...(route instanceof Router ? route.roster.tasks : [])];
  const names = PER_CLUSTER.filter((name) => owners.some((settings) => snakeCase(name) in settings));
  if (names.length > 0) warn(`each of its ${homes} homes applies ${names.join(", ")} separately`);
}

/** Asks a cluster whether it runs a schedule that the code has only on others. Returns a function that ends this. */
export function lookForStraySchedules(client: Client): () => void {
  const [{ clusters }, stopping, checked] = [client, new AbortController(), new Set<string>()];
  const look = async () => {
    const foreign = [...clusters.clients.values()]
      .flatMap(({ declared }) => declared.schedules)
      .filter(
        ({ name, topic }) => !checked.has(name) && !clusters.homes(topic).some((home) => clusters.isSame(home, client)),
      );
    for (const topic of new Set(foreign.map((one) => one.topic))) {
      const names = foreign.filter((one) => one.topic === topic).map(({ name }) => name);
      const error = await warnOfRunning(client, topic, names, stopping.signal).catch(toMillpondError);
      // A worker needs neither the address of a cluster that it does not serve, nor any right there.
      if (error?.isTemporary || stopping.signal.aborted) break;
      for (const name of names) checked.add(name);
    }
    // The application may add schedules at any time.
    if (!stopping.signal.aborted) timer = setTimeout(() => void look(), RETRY_MS).unref();
  };
  let timer = setTimeout(() => void look(), 0).unref();
  return () => {
    clearTimeout(timer);
    stopping.abort();
  };
}

async function warnOfRunning(client: Client, topic: string, names: string[], signal: AbortSignal): Promise<undefined> {
  const { connection, cluster } = client;
  const [query, options] = [new URLSearchParams({ topic }), { retryMs: 0, timeoutMs: ATTEMPT_TIMEOUT_MS, signal }];
  const listed = listAll<{ name: string; paused: boolean }>(connection, "/v1/schedules", query, options);
  for await (const { name, paused } of listed) {
    if (paused || !names.includes(name)) continue;
    const remedy = `add ${cluster} to alsoOn of the queue ${topic}, or run \`millpond schedule delete ${name}\` there`;
    client.warn(`the schedule ${name} also runs on the cluster ${cluster}; ${remedy}`);
  }
}

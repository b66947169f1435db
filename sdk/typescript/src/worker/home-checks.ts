// Warns of the limits that several homes multiply, and of the schedules that a move has left running.

import type { Client } from "../client.js";
import { clearTimeout, setTimeout } from "../clock.js";
import { ATTEMPT_TIMEOUT_MS } from "../connection.js";
import { toMillpondError } from "../errors.js";
import { listAll } from "../pages.js";
import { prefixOf } from "../run-time-schedules.js";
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

/**
 * Asks a cluster whether it runs a schedule of a queue that the code has only on others. Returns a function that ends
 * this.
 */
export function lookForStraySchedules(client: Client, servedQueues: () => string[]): () => void {
  const { clusters } = client;
  const stopping = new AbortController();
  const checkedNames = new Set<string>();
  const checkedTopics = new Set<string>();
  const look = async () => {
    const schedules = [...clusters.clients.values()]
      .flatMap(({ declared }) => declared.schedules)
      .filter(({ name }) => !checkedNames.has(name));
    const queues = servedQueues().filter((queue) => !checkedTopics.has(queue));
    for (const topic of new Set([...schedules.map((one) => one.topic), ...queues])) {
      if (clusters.homes(topic).some((home) => clusters.isSame(home, client))) continue;
      const names = schedules.filter((one) => one.topic === topic).map(({ name }) => name);
      const error = await warnOfRunning(client, topic, names, stopping.signal).catch(toMillpondError);
      // A worker needs neither the address of a cluster that it does not serve, nor any right there.
      if (error?.isTemporary || stopping.signal.aborted) break;
      checkedTopics.add(topic);
      for (const name of names) checkedNames.add(name);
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
  const query = new URLSearchParams({ topic });
  const options = { retryMs: 0, timeoutMs: ATTEMPT_TIMEOUT_MS, signal };
  const listed = listAll<{ name: string; paused: boolean }>(connection, "/v1/schedules", query, options);
  const remedy = `add ${cluster} to alsoOn of the queue ${topic}`;
  const prefix = prefixOf({ queue: topic });
  const undeclared: string[] = [];
  for await (const { name, paused } of listed) {
    if (paused) continue;
    if (names.includes(name)) {
      const deletion = `run \`millpond schedule delete ${name}\` there`;
      client.warn(`the schedule ${name} also runs on the cluster ${cluster}; ${remedy}, or ${deletion}`);
    } else if (name.startsWith(prefix)) undeclared.push(name.slice(prefix.length));
  }
  if (undeclared[0] === undefined) return;
  const problem = `the queue ${topic} has run-time schedules on the cluster ${cluster}, which is not its home`;
  const found = `${undeclared.length}, such as ${undeclared[0]}`;
  client.warnOnce(`${problem} (${found}); ${remedy}, then remove each and set it again`);
}

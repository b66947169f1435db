// Finds the cluster that has a job.
//
// A job is unknown only if every home of its topic has denied having it. The other clusters are asked for an ID too,
// because the topic may have moved, but they cannot make a lookup fail.

import type { Client } from "./client.js";
import { clearTimeout, now, setTimeout, sleep } from "./clock.js";
import { attemptTimeoutMs, backoffMs, type Call } from "./connection.js";
import { toMillpondError } from "./errors.js";

type HasJob = (client: Client, options: Partial<Call>) => Promise<boolean>;

/** A healthy home responds within this time, and its jobs then cost the other clusters nothing. */
const HEAD_START_MS = 200;
const OTHERS_TIMEOUT_MS = 3000;
/** Aborting a request costs its connection, so one that is no longer needed gets this long to end by itself. */
const ABORT_DELAY_MS = 500;

/** @internal Resolves with the first home that has the key, since each may have a job with it. */
export async function locateKey(
  homes: readonly Client[],
  hasJob: HasJob,
  options: Partial<Call>,
): Promise<Client | undefined> {
  for (const home of homes) if (homes.length === 1 || (await hasJob(home, options))) return home;
  return undefined;
}

/** @internal Resolves as soon as any cluster has the job. */
export function locateId(
  homes: readonly Client[],
  candidates: readonly Client[],
  hasJob: HasJob,
  options: Partial<Call>,
): Promise<Client | undefined> {
  return new Promise((resolve, reject) => {
    const inFlight = new Set<AbortController>();
    const others = candidates.filter((client) => !homes.includes(client));
    const askedOthers: Promise<unknown>[] = [];
    let abortTimer: ReturnType<typeof setTimeout> | undefined;
    let isFound = false;

    const askOnce = async (client: Client, timeoutMs: number) => {
      if (isFound) return;
      const request = new AbortController();
      inFlight.add(request);
      const asked = hasJob(client, { retryMs: 0, timeoutMs, signal: request.signal });
      if (!(await asked.finally(() => inFlight.delete(request)))) return;
      isFound = true;
      abortTimer ??= setTimeout(() => inFlight.forEach((one) => one.abort()), ABORT_DELAY_MS);
      resolve(client);
    };
    // The retries are here, so that they end once another cluster has the job.
    const askHome = async (home: Client) => {
      const { retryMs = home.connection.sendTimeoutMs, timeoutMs = attemptTimeoutMs(retryMs) } = options;
      for (let failures = 0, deadline = now() + retryMs; ; failures++) {
        try {
          await askOnce(home, timeoutMs);
          return;
        } catch (error) {
          if (!toMillpondError(error).isTemporary || now() >= deadline) throw error;
        }
        await sleep(backoffMs(failures));
      }
    };
    const askOthers = () => {
      for (const client of others.splice(0))
        askedOthers.push(askOnce(client, OTHERS_TIMEOUT_MS).catch(() => undefined));
    };

    const headStart = setTimeout(askOthers, HEAD_START_MS);
    const askedHomes = homes.map(askHome);
    void Promise.allSettled(askedHomes).then(async () => {
      clearTimeout(headStart);
      askOthers();
      await Promise.all(askedOthers);
      clearTimeout(abortTimer);
      await Promise.all(askedHomes).then(() => resolve(undefined), reject);
    });
  });
}

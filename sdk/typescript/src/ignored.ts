// Finds options that have no effect. Released programs pass some, so they get a warning.

import type { Client } from "./client.js";
import { now } from "./clock.js";
import { subscriptionPath, type Warn } from "./declare.js";
import type { SendOptions } from "./message.js";

interface SubscriptionJson {
  rules?: { priorities?: boolean | null };
}

const CHECK_TIMEOUT_MS = 10_000;
const RECHECK_MS = 60_000;

/** Returns a warning if `options` is no object, or has an option that `call` does not know. */
export function ignoredOptions(call: string, options: unknown, known: readonly string[]): string | undefined {
  if (options === undefined) return undefined;
  const remedy = `it takes { ${known.join(", ")} }`;
  if (tagOf(options) === "[object AbortController]" && known.includes("signal")) return undefined;
  if (tagOf(options) !== "[object Object]") return `${call} ignores its options, because ${remedy}`;
  const given = Object.entries(options as object).filter(([, value]) => value !== undefined);
  const unknown = given.map(([name]) => name).filter((name) => !known.includes(name));
  return unknown.length === 0 ? undefined : `${call} ignores ${unknown.join(" and ")}; ${remedy}`;
}

export function warnOfOptions(warn: Warn, call: string, options: unknown, known: readonly string[]): void {
  const problem = ignoredOptions(call, options, known);
  if (problem) warn(problem);
}

/** Asks the broker whether a queue applies priorities, because its workers or an operator may have switched them on. */
export class PriorityCheck {
  #dueAt = 0;

  /** It does not delay the send. A queue that has no worker yet is looked at again later. */
  note(client: Client, topic: string, subscription: string, { priority }: SendOptions): void {
    if (priority === undefined || client.recording || now() < this.#dueAt) return;
    this.#dueAt = now() + RECHECK_MS;
    this.#ask(client, topic, subscription).catch(() => undefined);
  }

  async #ask(client: Client, topic: string, subscription: string): Promise<void> {
    const path = subscriptionPath(topic, subscription);
    const call = { retryMs: 0, timeoutMs: CHECK_TIMEOUT_MS };
    const { rules } = await client.connection.json<SubscriptionJson>("GET", path, undefined, call);
    this.#dueAt = Infinity;
    if (!rules?.priorities) client.warnOnce(`the queue ${topic} ignores priority; give it priorities: true`);
  }
}

function tagOf(value: unknown): string {
  return Object.prototype.toString.call(value);
}

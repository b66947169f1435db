// Creates missing topics and subscriptions. `declaration.ts` makes existing ones follow the code.
//
// The warnings about settings that could not be applied here are for the case that a proxy blocks declarations.

import { ATTEMPT_TIMEOUT_MS, type Connection } from "./connection.js";
import { detailsOf, ErrorCode, isVerdict, MillpondError, toMillpondError, UPGRADE } from "./errors.js";
import type { SettingsJson } from "./settings.js";

export interface Declaration {
  name: string;
  /** The cluster of a topic. */
  cluster?: string;
  /** Its other homes. */
  alsoOn?: readonly string[];
  settings: SettingsJson;
}

/** A topic that a group needs, and the subscription if it is a queue. */
export interface Target {
  topic: Declaration;
  subscription?: Declaration | undefined;
}

export type Warn = (message: string) => void;

/** The oldest that is supported, that of version 0.7.0. A cluster of that version reports it after `cluster upgrade`. */
const API_LEVEL = 7;
export const HISTORY_DEFAULT = "1d";

export function topicPath(topic: string): string {
  return `/v1/topics/${encodeURIComponent(topic)}`;
}

export function subscriptionPath(topic: string, subscription: string): string {
  return `${topicPath(topic)}/subscriptions/${encodeURIComponent(subscription)}`;
}

/** Returns true if the topic has the name of a default dead-letter topic. */
export function holdsDeadLetters(topic: Declaration): boolean {
  return /.\..+\.dead$/.test(topic.name);
}

/** Throws if the broker is older than the library supports. */
export async function checkVersion(connection: Connection, retryMs?: number): Promise<void> {
  type Caller = { api_level?: number };
  const options = { retryMs, timeoutMs: ATTEMPT_TIMEOUT_MS, expects: "allow" };
  const { api_level = 1 } = await connection.json<Caller>("GET", "/v1/whoami", undefined, options);
  if (api_level < API_LEVEL) throw new MillpondError(UPGRADE, { class: "version" });
}

/** Declares what a worker consumes. */
export async function declareConsumed(
  connection: Connection,
  topic: Declaration,
  subscription: Declaration,
  warn: Warn,
  retryMs?: number,
): Promise<void> {
  const options = { retryMs, timeoutMs: ATTEMPT_TIMEOUT_MS, expects: "config" };
  if (holdsDeadLetters(topic)) {
    // If this worker made it an ordinary topic, the broker would refuse the subscription that needs it.
    const refusal = await refusalOf(connection.json("GET", topicPath(topic.name), undefined, options));
    if (refusal?.code === ErrorCode.UnknownTopic) {
      const problem = `the dead-letter topic ${topic.name} does not exist until its source subscription does`;
      throw new MillpondError(problem, { ...detailsOf(refusal), class: "retriable" });
    }
    if (refusal) throw refusal;
  }
  await declareTopic(connection, topic, warn, retryMs);
  await declare(connection, subscriptionPath(topic.name, subscription.name), subscription.settings, warn, retryMs);
}

/** Declares a subscription that another worker consumes, so a refusal is only a warning. */
export async function declareSibling(
  connection: Connection,
  topic: string,
  { name, settings }: Declaration,
  warn: Warn,
  warnOfSettings = warn,
): Promise<void> {
  const refusal = await refusalOf(declare(connection, subscriptionPath(topic, name), settings, warnOfSettings, 0));
  if (refusal) warn(`cannot create ${topic}/${name}, which may miss messages until it exists: ${refusal.message}`);
}

/** Creates the topics of a group, and the subscriptions of its queues. */
export async function declareTargets(connection: Connection, targets: readonly Target[], warn: Warn): Promise<void> {
  for (const { topic, subscription } of targets) {
    await declareTopic(connection, topic, warn);
    if (subscription) await declareSibling(connection, topic.name, subscription, warn);
  }
}

/** Returns true if a request has failed because a topic or a subscription does not exist. */
export function lacksTarget({ code }: MillpondError): boolean {
  return code === ErrorCode.UnknownTopic || code === ErrorCode.UnknownSubscription;
}

/** Declares a topic. A new one keeps a day of history, unless its settings say how long finished messages stay. */
export function declareTopic(connection: Connection, topic: Declaration, warn: Warn, retryMs?: number): Promise<void> {
  const { name, settings } = topic;
  const isStated = holdsDeadLetters(topic) || "history" in settings || "retention" in settings;
  const defaults = isStated ? undefined : { history: HISTORY_DEFAULT };
  return declare(connection, topicPath(name), settings, warn, retryMs, defaults);
}

/**
 * Creates the object at `path` if it is missing, with `defaults`. Throws the 404 if it is
 * missing and the token may not create it.
 */
async function declare(
  connection: Connection,
  path: string,
  settings: SettingsJson,
  warn: Warn,
  retryMs?: number,
  defaults?: SettingsJson,
): Promise<void> {
  const options = { retryMs, timeoutMs: ATTEMPT_TIMEOUT_MS, expects: "config" };
  const missing = await refusalOf(connection.json("GET", path, undefined, options));
  if (missing && missing.status !== 404) throw missing;
  const hasSettings = Object.keys(settings).some((name) => name !== "from");
  if (!missing && !hasSettings) return;

  // On an object that exists, a PUT only compares the settings.
  const put = (body: SettingsJson) => refusalOf(connection.json("PUT", path, body, options));
  let refusal = await put(missing ? { ...defaults, ...settings } : settings);
  // Another process may have been faster, and have had other defaults.
  if (missing && defaults && refusal?.code === ErrorCode.AlreadyExists) refusal = await put(settings);
  if (!refusal) return;
  if (refusal.code === ErrorCode.AlreadyExists) {
    if (hasSettings) warn(`the broker's settings stay in force: ${refusal.message}`);
  } else if (refusal.status !== 403) {
    throw refusal;
  } else if (missing) {
    throw new MillpondError(`${missing.message}, and the token may not create it`, detailsOf(missing));
  } else {
    warn(`the broker's settings stay in force: ${refusal.message}`);
  }
}

/** Returns the broker's refusal of a request, and throws any other failure. */
async function refusalOf(request: Promise<unknown>): Promise<MillpondError | undefined> {
  const error = await request.then(() => undefined, toMillpondError);
  if (error && !isVerdict(error)) throw error;
  return error;
}

// The settings of topics and subscriptions: the keys of a topic file, in camel case.

import { type Duration, toMs } from "./duration.js";

/** The topic follows them, except where an operator has changed them. */
export interface TopicSettings {
  description?: string;
  /** How long finished messages are kept for replay. Default: not at all. */
  retention?: Duration;
  ttl?: Duration;
  /** A number of bytes, or a size such as `"10GiB"`. */
  maxBytes?: number | string;
  maxMessages?: number;
  onLimit?: "refuse_publish" | "dead_letter" | "drop";
  /** How long an idempotency key stays claimed. Default: 1 h. */
  idempotencyWindow?: Duration;
  /** The longest claim of a unique key. Default: 24 h. */
  uniqueMax?: Duration;
}

/** All settings of a topic. Programs rely on `Required<TopicSettings>`, so that type gains no field. */
export interface TopicOptions extends TopicSettings {
  /** How long finished messages can be found and run again; 0 turns that off. Default: 1 day, or the `retention`. */
  history?: Duration;
  /** Drops messages while the topic has no subscription. By default they wait for the next one. */
  dropUnsubscribed?: boolean;
}

/** The subscription follows them, except where an operator has changed them. */
export interface SubscriptionSettings {
  description?: string;
  /** `"earliest"` (the default), `"latest"`, an offset or a time. */
  from?: string | number;
  /** The number of failures after which a message becomes a dead letter. Default: 16. */
  maxAttempts?: number;
  maxDeliveries?: number;
  maxAge?: Duration;
  dropExpired?: boolean;
  /** The dead-letter topic. Default: `TOPIC.SUBSCRIPTION.dead`. */
  deadLetter?: string;
  /** One wait for every retry, or a list whose last wait repeats. Default: exponential backoff. */
  backoff?: Duration | readonly Duration[];
  /** The first wait of exponential backoff. Default: 1 s. */
  backoffInitial?: Duration;
  /** Default: 2. */
  backoffMultiplier?: number;
  /** Default: 10 min. */
  backoffMax?: Duration;
  jitter?: "equal" | "full" | "none";
  /** How long the messages of a worker that has died stay with it. Default: 30 s. */
  lease?: Duration;
  /** How long a handler may work on one message. Default: 5 min. */
  processingTimeout?: Duration;
  /** The number of messages that all workers together may have. */
  maxInFlight?: number;
  maxRetrying?: number;
  /** The deliveries of all workers together: a number per second, or a rate such as `"100/min"`. */
  rate?: number | string;
  burst?: number;
  breakerAfter?: number;
  breakerCode?: readonly number[];
  breakerProbe?: Duration;
  breakerMax?: Duration;
  /** With `"key"`, the messages of each key are delivered one at a time, in order. */
  order?: "none" | "key";
  onKeyDead?: "continue" | "block";
  fair?: boolean;
  maxInFlightPerKey?: number;
  priorities?: boolean;
  filter?: readonly string[];
}

/** All settings of a subscription. Programs rely on `Required<SubscriptionSettings>`, so that type gains no field. */
export interface SubscriptionOptions extends SubscriptionSettings {
  /** The deliveries of each key, written as `rate` is. Messages without a key are not limited. */
  ratePerKey?: number | string;
  burstPerKey?: number;
  /** The broker deletes the subscription once it has had no consumer for this long. Default: never. */
  expireAfter?: Duration;
}

/** Settings as the HTTP API spells them. The broker checks their names and ranges. */
export type SettingsJson = Record<string, unknown>;

const DURATIONS = new Set<string>([
  "retention",
  "history",
  "ttl",
  "idempotencyWindow",
  "uniqueMax",
  "expireAfter",
  "maxAge",
  "backoff",
  "backoffInitial",
  "backoffMax",
  "lease",
  "processingTimeout",
  "breakerProbe",
  "breakerMax",
] satisfies (keyof TopicOptions | keyof SubscriptionOptions)[]);

/** @internal */
export const TOPIC_NAMES = Object.keys({
  description: true,
  retention: true,
  ttl: true,
  maxBytes: true,
  maxMessages: true,
  onLimit: true,
  idempotencyWindow: true,
  uniqueMax: true,
  history: true,
  dropUnsubscribed: true,
} satisfies Record<keyof TopicOptions, true>);

/** @internal */
export const SUBSCRIPTION_NAMES = Object.keys({
  description: true,
  from: true,
  expireAfter: true,
  maxAttempts: true,
  maxDeliveries: true,
  maxAge: true,
  dropExpired: true,
  deadLetter: true,
  backoff: true,
  backoffInitial: true,
  backoffMultiplier: true,
  backoffMax: true,
  jitter: true,
  lease: true,
  processingTimeout: true,
  maxInFlight: true,
  maxRetrying: true,
  rate: true,
  burst: true,
  breakerAfter: true,
  breakerCode: true,
  breakerProbe: true,
  breakerMax: true,
  order: true,
  onKeyDead: true,
  fair: true,
  maxInFlightPerKey: true,
  ratePerKey: true,
  burstPerKey: true,
  priorities: true,
  filter: true,
} satisfies Record<keyof SubscriptionOptions, true>);

/** @internal A program that only sends never shows a queue's settings to the broker. */
export function checkSettingNames(settings: object, known: readonly string[], owner: string): void {
  const unknown = Object.keys(settings).find((name) => !known.includes(name));
  if (unknown !== undefined)
    throw new TypeError(`${unknown} is not a setting of ${owner}, which has ${known.join(", ")}`);
}

export function settingsJson(settings: TopicOptions | SubscriptionOptions): SettingsJson {
  const json: SettingsJson = {};
  for (const [name, value] of Object.entries(settings) as [string, unknown][]) {
    if (value === undefined) continue;
    const convert = (one: unknown) => (DURATIONS.has(name) ? `${toMs(name, one as Duration)}ms` : one);
    json[snakeCase(name)] = Array.isArray(value) ? value.map(convert) : convert(value);
  }
  return json;
}

export function snakeCase(name: string): string {
  return name.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`);
}

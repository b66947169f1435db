// Lists the dead letters of a subscription.

import type { Client } from "./client.js";
import type { DataCodec } from "./codec.js";
import { type Content, type ContentJson, payloadOf, ReceivedContent } from "./content.js";
import { gather } from "./homes.js";
import { presentDeadLetters } from "./listing-ends.js";
import { snakeCase } from "./settings.js";

export type DeadReason =
  "max_attempts" | "rejected" | "max_deliveries" | "max_age" | "expired" | "undecodable" | "damaged";

export interface DeadLetter<T> extends Content {
  /** The ID that its send returned. */
  readonly id?: string | undefined;
  /** The cluster that has it, and to which its offsets belong. */
  readonly cluster?: string;
  /** The offset in the dead-letter topic, by which a redrive selects it. */
  readonly offset: number;
  readonly sourceOffset: number;
  readonly reason: DeadReason;
  /** The text of the last failure. */
  readonly error: string;
  readonly code: number;
  readonly attempts: number;
  readonly publishedAt: Date;
  readonly deadAt: Date;
  /** The last 10 failures, oldest first. */
  readonly history: readonly FailedAttempt[];
  /** Decodes the payload. It fails for a message that no handler could read. */
  decode(): Promise<T>;
}

export interface FailedAttempt {
  readonly at: Date;
  readonly durationMs: number;
  readonly consumer: string;
  readonly outcome: string;
  /** Present if the worker was lost, although `outcome` may be `processing_timeout`. */
  readonly cause?: "worker_lost";
  readonly code: number;
  readonly error: string;
}

/** All the given conditions must hold. */
export interface DeadLetterConditions {
  reason?: DeadReason;
  code?: number;
  errorContains?: string;
  /** Conditions on headers or the key, such as `"region=eu"`. */
  filter?: readonly string[];
  /** Text within the key, a header or the payload. */
  search?: string;
}

export interface RedriveOptions {
  /** Is needed if the topic has several homes, because each has its own offsets. */
  cluster?: string | undefined;
  /** Offsets in the dead-letter topic, at most 1,000. Default: all. */
  offsets?: readonly number[];
  reason?: DeadReason;
  limit?: number;
  /** A rate such as `"100/s"`. */
  rate?: string;
  /** With `"topic"`, every subscription receives them as new messages. */
  target?: "subscription" | "topic";
}

/** The progress of a redrive. The broker continues one that is not finished. */
export interface Redrive {
  job: number;
  total: number;
  done: number;
  finished: boolean;
}

interface DeadLetterJson extends ContentJson {
  id?: string;
  offset: number;
  source_offset: number;
  reason: DeadReason;
  error: string;
  error_code: number;
  attempts: number;
  published_at: string;
  dead_at: string;
  history: (Omit<FailedAttempt, "at" | "durationMs"> & { at: string; duration_ms: number })[];
}

/** Yields the dead letters of the subscription at `path`, oldest first, once every home has responded. */
export async function* listDeadLetters<T>(
  homes: readonly Client[],
  path: string,
  codec: DataCodec<T>,
  conditions: DeadLetterConditions,
): AsyncGenerator<DeadLetter<T>, void> {
  const parameters = new URLSearchParams();
  for (const [name, value] of Object.entries(conditions) as [string, string | number | string[] | undefined][]) {
    for (const one of [value ?? []].flat()) parameters.append(snakeCase(name), String(one));
  }
  const lists = await gather(homes, async ({ connection, cluster }) => {
    const listed = presentDeadLetters<DeadLetterJson>(connection, path, parameters);
    const next = () => listed.next().then((item) => (item.done ? undefined : deadLetter(item.value, codec, cluster)));
    return { head: await next(), next };
  });
  for (;;) {
    const oldest = lists.reduce((a, b) => (!a.head || (b.head && b.head.deadAt < a.head.deadAt) ? b : a));
    if (!oldest.head) return;
    yield oldest.head;
    oldest.head = await oldest.next();
  }
}

function deadLetter<T>(json: DeadLetterJson, codec: DataCodec<T>, cluster: string): DeadLetter<T> {
  return Object.assign(new ReceivedContent(json), {
    id: json.id,
    cluster,
    offset: json.offset,
    sourceOffset: json.source_offset,
    reason: json.reason,
    error: json.error,
    code: json.error_code,
    attempts: json.attempts,
    publishedAt: new Date(json.published_at),
    deadAt: new Date(json.dead_at),
    history: json.history.map(({ at, duration_ms, ...rest }) => ({
      at: new Date(at),
      durationMs: duration_ms,
      ...rest,
    })),
    decode: async () => codec.decode(payloadOf(json)),
  });
}

// A job for unit tests of a handler, without a broker.

import { toBytes } from "../bytes.js";
import type { AckOptions } from "../groups.js";
import { countsOf, notAFollowUp, type Part, selectParts } from "../parts.js";
import type { ActiveJob, Job } from "../worker/job.js";
import { isDropped, PendingSends, type Send } from "../worker/sends.js";
import { Steps } from "../worker/steps.js";
import { RecordedGroup } from "./groups.js";

export interface SentMessage {
  topic: string;
  /** The name of the task, if the message is a task's job. */
  task?: string;
  data: unknown;
  options: AckOptions;
}

export interface ExampleJob<T> extends Job<T> {
  /** The messages of `sendOnAck`, except those of steps that have failed. */
  readonly sent: readonly SentMessage[];
}

/** What has happened before an example job runs. */
export interface ExampleHistory {
  /** The values of finished steps, and others that were saved, by name. */
  saved?: Readonly<Record<string, unknown>> | undefined;
  /** Makes it a follow-up of these parts. By default, each has succeeded. */
  parts?: readonly (Partial<Omit<Part, "index" | "result">> & { result?: unknown })[] | undefined;
}

/** Returns the first attempt of a message with this data. `fields` replace the defaults. Its steps run in memory. */
export function exampleJob<T>(
  data: T,
  fields: Partial<Omit<ActiveJob<T>, "data" | "sendOnAck">> = {},
  history: ExampleHistory = {},
): ExampleJob<T> & ActiveJob<T> {
  const sent: SentMessage[] = [];
  const calls: [SentMessage, Send][] = [];
  const sends = new PendingSends([]);
  const listSent = () => {
    sent.splice(0, Infinity, ...calls.filter(([, send]) => !isDropped(send)).map(([message]) => message));
  };
  const { id = crypto.randomUUID(), key, headers = {}, attempt = 1, signal = new AbortController().signal } = fields;
  const steps = stepsOf(signal, history.saved ?? {}, sends, listSent);
  const group = history.parts && groupOf(history.parts);
  return {
    data,
    sent,
    id,
    topic: "example",
    subscription: "example",
    offset: 0,
    attempt,
    deliveries: attempt,
    lastAttempt: false,
    publishedAt: new Date(),
    get payload() {
      return data instanceof Uint8Array ? data : toBytes(JSON.stringify(data));
    },
    key,
    keyBytes: key === undefined ? undefined : toBytes(key),
    headers,
    headerList: Object.entries(headers).map(([name, value]) => [name, toBytes(value)]),
    idempotencyKey: undefined,
    traceContext: {},
    signal,
    draining: new AbortController().signal,
    extend: () => undefined,
    progress: () => undefined,
    parts: group && countsOf({ ...group.counts, partial: group.problem !== undefined }),
    partOf: undefined,
    async *partResults(selection = {}) {
      if (!group) throw notAFollowUp(id);
      yield* await Promise.resolve(selectParts([...group.parts.values()], selection));
    },
    step: steps.step,
    save: steps.save,
    saved: steps.saved,
    sendOnAck(topic, value, options = {}) {
      // This refuses what a real job would refuse.
      const [output, , codecs] = topic.output(value as never, options, {});
      const send = sends.add(output, codecs, steps.scope);
      const destination = "queue" in topic ? { topic: topic.queue, task: topic.name } : { topic: topic.name };
      const message = { ...destination, data: value, options };
      calls.push([message, send]);
      if (!isDropped(send)) sent.push(message);
    },
    ...fields,
  };
}

function stepsOf(
  signal: AbortSignal,
  saved: Readonly<Record<string, unknown>>,
  sends: PendingSends,
  noteStep: () => void,
): Steps {
  const host = {
    sends,
    checkAborted: () => signal.reason as Error | undefined,
    store: () => Promise.resolve(undefined),
    extend: () => undefined,
    noteStep,
  };
  return new Steps(
    host,
    Object.entries(saved).map(([name, value]) => ({ name, value })),
  );
}

function groupOf(parts: NonNullable<ExampleHistory["parts"]>): RecordedGroup<number> {
  const group = new RecordedGroup(-1, {});
  for (const [index, { state = "succeeded", error, result, ...name }] of parts.entries()) {
    group.add(index, { id: crypto.randomUUID(), topic: "example", subscription: "example", ...name });
    group.setState(index, state, { error, result: JSON.parse(JSON.stringify(result ?? null)) });
  }
  return group;
}

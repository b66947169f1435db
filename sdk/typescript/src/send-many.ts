// Sends many values in batches, and accounts for each of them.

import { messageOf, MillpondError, toMillpondError } from "./errors.js";
import { BATCH_MAX } from "./message.js";
import { BATCH_BYTES_MAX, type KeyedMessage, type SendResult } from "./publisher.js";

type Outcome = SendResult | MillpondError;

/** After a failure, a source that may be endless is read this much further to find its end. */
const UNSENT_MAX = 1_000_000;

/** Some messages of `sendMany` have failed. */
export class SendManyError extends Error {
  override readonly name = "SendManyError";
  /**
   * The result or the error of each value, in order. One that was not sent has an error too. Only an iterator with over a
   * million unsent values has no entries for them, and the message then says so.
   */
  readonly results: readonly (SendResult | MillpondError)[];

  constructor(results: readonly (SendResult | MillpondError)[]) {
    const errors = results.filter((result) => result instanceof Error);
    super(`${errors.length} of ${results.length} messages failed, the first with: ${messageOf(errors[0])}`, {
      cause: errors[0],
    });
    this.results = results;
  }
}

/** @internal */
export async function sendMany<V>(
  values: Iterable<V>,
  encode: (value: V, index: number) => KeyedMessage,
  publish: (message: KeyedMessage) => Promise<SendResult>,
): Promise<SendResult[]> {
  const results: Outcome[] = [];
  const unsentMax = "length" in values || "size" in values ? Infinity : UNSENT_MAX;
  let batch: Promise<Outcome>[] = [];
  let bytes = 0;
  let unsent = 0;
  /** The error after which no value is sent. */
  let stop: MillpondError | undefined;
  const finish = async () => {
    results.push(...(await Promise.all(batch)));
    if (!stop || unsent > unsentMax) return results;
    return results.concat(Array<Outcome>(unsent).fill(notSent(stop)));
  };
  try {
    for (const value of values) {
      if (stop) {
        if (++unsent > unsentMax) break;
        continue;
      }
      try {
        const message = encode(value, results.length + batch.length);
        bytes += message.bytes;
        batch.push(publish(message).catch(toMillpondError));
      } catch (error) {
        batch.push(Promise.resolve(toMillpondError(error)));
      }
      if (batch.length < BATCH_MAX && bytes < BATCH_BYTES_MAX) continue;
      const sent = await Promise.all(batch);
      results.push(...sent);
      batch = [];
      bytes = 0;
      stop = sent.find(affectsEveryMessage);
    }
  } catch (error) {
    throw withResults(error, await finish());
  }
  const all = await finish();
  if (!all.some((result) => result instanceof Error)) return all as SendResult[];
  const error = new SendManyError(all);
  if (unsent > unsentMax) error.message += `; over ${unsentMax} further values were not sent, and have no result`;
  throw error;
}

function affectsEveryMessage(result: Outcome): result is MillpondError {
  if (!(result instanceof MillpondError)) return false;
  return result.isTemporary || (result.status !== undefined && result.status !== 400 && result.status !== 413);
}

/** It is never ambiguous, because no request has had the value. */
function notSent(cause: MillpondError): MillpondError {
  const details = { class: cause.class === "ambiguous" ? "retriable" : cause.class, cause } as const;
  return new MillpondError(`the message was not sent, because an earlier one failed: ${cause.message}`, details);
}

/** The source's error is no `SendManyError`, because a program that repeats the failures of one would overlook it. */
function withResults(thrown: unknown, results: Outcome[]): unknown {
  const property = { value: results, configurable: true, writable: true };
  if (typeof thrown === "object" && thrown !== null && Reflect.defineProperty(thrown, "results", property))
    return thrown;
  return Object.defineProperty(new Error(messageOf(thrown), { cause: thrown }), "results", property);
}

// Asks the broker for the states of many jobs in one request.

import { type Call, type Connection, type ErrorJson, errorOf } from "../connection.js";
import { type MillpondError, toMillpondError } from "../errors.js";
import type { Lookup, SummaryJson } from "../handle.js";

/** @internal One job that is asked about. */
export interface Question {
  /** A key is replaced by the ID to which it has led, because it may pass to a newer job. */
  lookup: Lookup;
  /** Gets undefined if the job must be looked up again. Only the first call counts. */
  resolve(summary: SummaryJson | undefined): void;
  reject(error: MillpondError): void;
}

/** @internal Gets the failure of a whole request, and ends its questions. */
export type OnFailure = (questions: Iterable<Question>, error: MillpondError) => void;

interface ResultJson {
  index: number;
  message?: SummaryJson;
  id?: string;
  status?: number;
  error?: ErrorJson;
}

/** The broker's limit for one request. */
export const QUESTIONS_MAX = 1000;

/** @internal Makes one attempt, and returns the questions that it has ended. A refused one fails alone. */
export async function ask(
  connection: Connection,
  questions: readonly Question[],
  fields: { wait_ms?: number; waiter?: string; sequence?: number },
  options: Partial<Call>,
): Promise<Question[] | MillpondError> {
  // Half a surrogate pair would make the whole body invalid.
  const messages = questions.map(({ lookup }) => ({
    id: lookup.id,
    idempotency_key: lookup.idempotency_key?.toWellFormed(),
    topic: lookup.topic,
    subscription: lookup.subscription,
  }));
  try {
    const body = { messages, ...fields };
    const call = { retryMs: 0, expects: "results", ...options };
    const { results } = await connection.json<{ results: ResultJson[] }>("POST", "/v1/messages/state", body, call);
    return results.map(({ index, message, id, status, error }) => {
      const question = questions[index] as Question;
      if (id) question.lookup = { ...question.lookup, id, idempotency_key: undefined };
      if (error) question.reject(errorOf(error, status));
      else question.resolve(message);
      return question;
    });
  } catch (error) {
    return toMillpondError(error);
  }
}

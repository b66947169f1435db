// The requests that settle and renew leases.

import { ATTEMPT_TIMEOUT_MS, type Connection, type ErrorJson, errorOf, OUTAGE_STATUSES } from "../connection.js";
import { declareTargets, lacksTarget, type Warn } from "../declare.js";
import { ErrorCode, type MillpondError, toMillpondError } from "../errors.js";
import { withDelays } from "../message.js";
import { mayConcernReports, REFUSED_RESULT, type ResultFields } from "../reports.js";
import type { Output } from "../topic.js";
import type { SavedJson, Settlement } from "./protocol.js";

export interface SettlementResult {
  settled: boolean;
  state?: string | null;
  error?: ErrorJson;
}

/** Returns whether a proxy may have refused a request for its content. */
export function mayConcernBody({ code, status }: MillpondError): boolean {
  return code === undefined && status !== undefined && !OUTAGE_STATUSES.includes(status);
}

/** The wait before a job runs again, after its messages could not be published for a temporary reason. */
const PUBLISH_RETRY_MS = 1000;

/** Sends a save once. It has a request of its own, so its refusal holds up no settlement. Never rejects. */
export async function save(
  connection: Connection,
  path: string,
  receipt: string,
  values: SavedJson[],
): Promise<{ error?: MillpondError; state?: SettlementResult["state"] }> {
  const body = [{ receipt, outcome: "extend", save: values }];
  const call = { expects: "results", retryMs: 0, timeoutMs: ATTEMPT_TIMEOUT_MS };
  try {
    const { results } = await connection.json<{ results: SettlementResult[] }>("POST", `${path}/settle`, body, call);
    return { error: failureOf(results[0]), state: results[0]?.state };
  } catch (error) {
    return { error: toMillpondError(error) };
  }
}

export function failureOf(result: SettlementResult | undefined): MillpondError | undefined {
  if (result?.settled) return undefined;
  return result?.error ? errorOf(result.error) : toMillpondError("the response has no result");
}

/** Acks a message and publishes its outputs. If that fails and the lease may remain, returns the settlement to send. */
export async function ackAndPublish(
  connection: Connection,
  path: string,
  receipt: string,
  { outputs = [], result, result_error }: { outputs?: Output[] } & ResultFields,
  warn: Warn,
): Promise<"acked" | "lost" | Settlement> {
  const messages = outputs.map(({ json }) => json).join();
  const post = async (report: object = { result, result_error }): Promise<unknown> => {
    const fields = JSON.stringify({ receipt, ...report });
    try {
      return await connection.call({
        method: "POST",
        path: `${path}/ack-and-publish`,
        // An ack may wait long for room in a topic.
        body: () => `${fields.slice(0, -1)},"messages":[${withDelays(messages)}]}`,
        expects: "messages",
      });
    } catch (thrown) {
      const error = toMillpondError(thrown);
      const hasReport = Object.values(report).some((value) => value !== undefined);
      if (!hasReport || !(mayConcernReports(error.code) || mayConcernBody(error))) throw thrown;
      // The result may be what makes the request too large.
      if (!("result" in report) || result === undefined) return post({});
      warn(`acking without the result: ${error.message}`);
      return post({ result_error: REFUSED_RESULT });
    }
  };
  try {
    await post().catch(async (error: unknown) => {
      if (!lacksTarget(toMillpondError(error))) throw error;
      const inner = outputs.flatMap((output) => output.targets ?? []);
      // The last target of a topic counts, so those that need its subscription go last.
      const targets = [...outputs, ...inner, ...inner.filter(({ subscription }) => subscription)];
      await declareTargets(connection, [...new Map(targets.map((one) => [one.topic.name, one])).values()], warn);
      return post();
    });
    return "acked";
  } catch (thrown) {
    const error = toMillpondError(thrown);
    const reason = `cannot publish the messages of sendOnAck: ${error.message}`;
    warn(reason);
    if (error.code === ErrorCode.LeaseLost) return "lost";
    const isBlameless = error.isTemporary || error.status === 401;
    // If the request did take effect, the broker refuses either settlement. A plain ack could lose the messages.
    return isBlameless ? { outcome: "release", delay_ms: PUBLISH_RETRY_MS } : { outcome: "nack", reason };
  }
}

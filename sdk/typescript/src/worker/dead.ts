// Passes each dead letter of a queue to a hook, and leaves it in place.
//
// The hook has a subscription of the dead-letter topic, so it also learns of the jobs whose end no worker saw. An ack
// there would remove the dead letter. A reject with the code that keeps it finishes it for that subscription alone, and
// counts as a success.

import { bytes, codecOf, payloadWithoutTypes } from "../codec.js";
import { type Content, TASK_HEADER } from "../content.js";
import type { DeadReason } from "../dead-letters.js";
import type { PartCounts } from "../parts.js";
import type { ActiveJob } from "./job.js";
import type { Settlement, TakenMessageJson } from "./protocol.js";
import type { Route } from "./runner.js";

/** A job that has become a dead letter. Its `payload` is the JSON of its data. */
export interface DeadJob extends Content {
  readonly id: string;
  readonly reason: DeadReason;
  /** The text of the last failure. */
  readonly error: string;
  readonly code: number;
  readonly attempts: number;
  /** Absent unless it is a follow-up. */
  readonly parts?: PartCounts;
}

const KEEP: Settlement = { outcome: "reject", code: 0x4b45_4550, reason: "the hook onDead has run" };

export function deadRoute(hook: (dead: DeadJob) => unknown): Route {
  return {
    codec: codecOf(bytes),
    handler: (job) => hook(deadJob(job)),
    onSuccess: KEEP,
  };
}

/** Returns the dead letter of a message whose only attempt has failed, for a test without a broker. */
export function asDeadLetter(
  message: TakenMessageJson,
  failure: Extract<Settlement, { outcome: "nack" | "reject" }>,
  failures = 1,
): TakenMessageJson {
  const added = {
    "mp-dead-reason": failure.outcome === "nack" ? "max_attempts" : (failure.kind ?? "rejected"),
    "mp-dead-error": failure.reason,
    "mp-dead-error-code": String(failure.code ?? 0),
    "mp-dead-failures": String(failures),
  };
  const header_list = [
    ...(message.header_list ?? []),
    ...Object.entries(added).map(([name, value]) => ({ name, value })),
  ];
  return { ...message, headers: { ...message.headers, ...added }, header_list, last_attempt: false };
}

function deadJob(job: ActiveJob<unknown>): DeadJob {
  const { id, key, keyBytes, headers, headerList, idempotencyKey, traceContext, parts } = job;
  const payload = payloadWithoutTypes(job.payload);
  const content = { payload, key, keyBytes, headers, headerList, idempotencyKey, traceContext };
  return {
    ...content,
    id,
    task: headers[TASK_HEADER],
    reason: headers["mp-dead-reason"] as DeadReason,
    error: headers["mp-dead-error"] ?? "",
    code: Number(headers["mp-dead-error-code"] ?? 0),
    attempts: Number(headers["mp-dead-failures"] ?? 0),
    ...(parts && { parts }),
  };
}

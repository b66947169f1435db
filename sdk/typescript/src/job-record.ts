// The one form in which every listing and a handle describe a job.

import { toLossyText } from "./bytes.js";
import { codecOf, type DataCodec } from "./codec.js";
import { type ContentJson, payloadOf, ReceivedContent, TASK_HEADER } from "./content.js";
import type { JobStatus, SummaryJson } from "./handle.js";

/** A job's status, together with what was sent. It is a plain object. */
export interface JobRecord<T = unknown> extends JobStatus {
  id: string;
  queue: string;
  cluster: string;
  task: string | undefined;
  /** Decoded by the schema if you asked a task, and otherwise plain JSON. Undefined if it cannot be decoded. */
  data: T | undefined;
  /** The stored text of `data`. */
  payload: string;
  key: string | undefined;
  /** The key that the sender gave, or else a random one. */
  idempotencyKey: string | undefined;
  headers: Record<string, string>;
  /** Undefined only if the stored job is corrupt. */
  sentAt: Date | undefined;
  /** What its handler returned, as JSON. */
  result: unknown;
  /** Why `result` is undefined, if the handler returned a value that was not kept. */
  resultError?: string;
}

/** @internal The fields that all of the broker's listings share. */
export interface RowJson extends ContentJson {
  id: string;
  offset: number;
  published_at: string | null;
}

/** @internal */
export async function recordOf<T>(
  row: RowJson,
  summary: SummaryJson,
  status: JobStatus,
  { queue, cluster, codec }: { queue: string; cluster: string; codec?: DataCodec<T> | undefined },
): Promise<JobRecord<T>> {
  return {
    ...status,
    ...(await contentOf(row, codec)),
    id: status.id ?? row.id,
    queue,
    cluster,
    idempotencyKey: new ReceivedContent(row).idempotencyKey,
    sentAt: row.published_at ? new Date(row.published_at) : undefined,
    result: summary.result ?? undefined,
    ...(summary.result_error ? { resultError: summary.result_error } : {}),
  };
}

/** @internal Never rejects, because one job of an older deployment must not break a listing. */
export async function contentOf<T>(
  json: ContentJson,
  codec = codecOf<T>(undefined),
): Promise<Pick<JobRecord<T>, "task" | "data" | "payload" | "key" | "headers">> {
  const { task, key, headers } = new ReceivedContent(json);
  const payload = toLossyText(payloadOf(json));
  const decode = async () => codec.decode(payload || "{}");
  const data = json.headers ? await decode().catch(() => undefined) : undefined;
  const own = Object.entries(headers).filter(([name]) => name !== TASK_HEADER);
  return { task, data, payload, key: key || undefined, headers: Object.fromEntries(own) };
}

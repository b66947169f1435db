// The key, headers and payload of a message that the broker has sent.

import { type Data, fromBase64, toBytes, toLossyText } from "./bytes.js";
import { COALESCE_KEY_HEADER, DEBOUNCE_MAX_HEADER } from "./coalesce.js";

/** A W3C trace context. It can be used as the carrier of an OpenTelemetry propagator. */
export interface TraceContext {
  traceparent?: string | undefined;
  tracestate?: string | undefined;
}

export interface Content {
  /** The payload as it is stored. */
  readonly payload: Uint8Array;
  /** The key as text. Bytes that are not UTF-8 become U+FFFD. */
  readonly key: string | undefined;
  readonly keyBytes: Uint8Array | undefined;
  /** The last value of each header, as text. */
  readonly headers: Readonly<Record<string, string>>;
  /** Every header, with its exact bytes. */
  readonly headerList: readonly (readonly [name: string, value: Uint8Array])[];
  /** The message's idempotency key or unique key, which is not among its headers. */
  readonly idempotencyKey: string | undefined;
  /** The context of the trace in which the message was sent. Empty if there is none. */
  readonly traceContext: TraceContext;
  /** The name of the task, if the message is a task's job. */
  readonly task?: string | undefined;
}

/** Content as the HTTP API spells it. The fields are null if the stored message is corrupt. */
export interface ContentJson {
  payload?: string | null;
  payload_base64?: string;
  key?: string | null;
  key_base64?: string;
  headers: Record<string, string> | null;
  header_list?: { name: string; value?: string; value_base64?: string }[];
}

export const TASK_HEADER = "millpond-task";
/** Marks a schedule whose data its schema has checked. */
export const CHECKED_HEADER = "millpond-checked";
export const SEND_ID_HEADER = "millpond-send-id";
export const SENTRY_TRACE_HEADER = "sentry-trace";

export type TraceHeaders = TraceContext & { [SENTRY_TRACE_HEADER]?: string };

const BASE64_SUFFIX = "_base64";
const BINARY_TASK_HEADER = TASK_HEADER + BASE64_SUFFIX;
/** Names the fields that a Rust sender has left `None`, so that their `null` means the same as their absence. */
const OPTIONAL_HEADER = "millpond-optional";
/** Lists the values of the fields that a Python sender has not set. */
const DEFAULTS_HEADER = "millpond-defaults";
/** The headers that hold the idempotency key. */
const KEY_HEADERS = ["mp-idempotency-key", "mp-unique-key"];
/** These are hidden, so that a send with a job's headers is not a repeat, and does not describe a call in Python. */
const HIDDEN_HEADERS = [
  ...KEY_HEADERS,
  COALESCE_KEY_HEADER,
  DEBOUNCE_MAX_HEADER,
  SEND_ID_HEADER,
  "millpond-keywords",
  OPTIONAL_HEADER,
  DEFAULTS_HEADER,
  CHECKED_HEADER,
];

/** Converts each part only when it is read, because most handlers read none. */
export class ReceivedContent implements Content {
  readonly #json: ContentJson;
  #payload: Uint8Array | undefined;
  #headers: Record<string, string> | undefined;

  constructor(json: ContentJson) {
    this.#json = json;
  }

  get payload(): Uint8Array {
    return (this.#payload ??= toBytes(payloadOf(this.#json)));
  }

  get key(): string | undefined {
    const key = either(this.#json.key, this.#json.key_base64);
    return key && toLossyText(key);
  }

  get keyBytes(): Uint8Array | undefined {
    const key = either(this.#json.key, this.#json.key_base64);
    return key === undefined ? undefined : toBytes(key);
  }

  get headers(): Readonly<Record<string, string>> {
    this.#headers ??= Object.fromEntries(headersOf(this.#json).map(([name, value]) => [name, toLossyText(value)]));
    return this.#headers;
  }

  get headerList(): [string, Uint8Array][] {
    return headersOf(this.#json).map(([name, value]) => [name, toBytes(value)]);
  }

  get idempotencyKey(): string | undefined {
    const key = allHeadersOf(this.#json).find(([name]) => KEY_HEADERS.includes(name))?.[1];
    const text = key && toLossyText(key);
    const task = taskOf(this.#json);
    return task !== undefined && text?.endsWith(`@${task}`) ? text.slice(0, -task.length - 1) : text;
  }

  get task(): string | undefined {
    return taskOf(this.#json);
  }

  get traceContext(): TraceContext {
    const { traceparent, tracestate } = this.#json.headers ?? {};
    if (traceparent === undefined) return {};
    return tracestate === undefined ? { traceparent } : { traceparent, tracestate };
  }
}

export function payloadOf(json: ContentJson): Data {
  return either(json.payload, json.payload_base64) ?? "";
}

/** Returns the payload without the fields that its sender has not used, if it has any. It changes no number. */
export function usedPayloadOf(json: ContentJson): string | undefined {
  const header = lastHeader(json, OPTIONAL_HEADER);
  if (!header) return undefined;
  const names = new Set(header.split(","));
  // Both patterns consume every string whole, so they match nothing inside one.
  return toLossyText(payloadOf(json))
    .replace(/(?:,\s*)?"([^"\\]*(?:\\.[^"\\]*)*)"(\s*:\s*null)?/g, (all, name: string, isNull?: string) =>
      isNull && names.has(name) ? "" : all,
    )
    .replace(/("[^"\\]*(?:\\.[^"\\]*)*")|(?<=\{)\s*,/g, "$1");
}

/**
 * Returns false for a job that was stored before 0.7.0, or whose schedule was and has not been checked since. Their
 * senders relied on unknown fields being ignored.
 */
export function needsEveryField(json: ContentJson & { strict_fields?: boolean }): boolean {
  if (!json.strict_fields) return false;
  const names = allHeadersOf(json).map(([name]) => name);
  return !names.includes("mp-schedule") || names.includes(CHECKED_HEADER);
}

export function taskOf(json: ContentJson): string | undefined {
  const { headers, header_list } = json;
  // This runs several times for each job, so the usual case builds no list.
  if (!header_list && headers?.[BINARY_TASK_HEADER] === undefined) return headers?.[TASK_HEADER];
  return lastHeader(json, TASK_HEADER);
}

export function defaultsOf(json: ContentJson): string | undefined {
  return lastHeader(json, DEFAULTS_HEADER);
}

function lastHeader(json: ContentJson, name: string): string | undefined {
  const value = allHeadersOf(json).findLast(([header]) => header === name)?.[1];
  return value && toLossyText(value);
}

function headersOf(json: ContentJson): [string, Data][] {
  return allHeadersOf(json).filter(([name]) => !HIDDEN_HEADERS.includes(name));
}

function allHeadersOf({ headers, header_list }: ContentJson): [string, Data][] {
  if (header_list) return header_list.map(({ name, value, value_base64 }) => [name, either(value, value_base64) ?? ""]);
  return Object.entries(headers ?? {}).map(([name, value]) =>
    name.endsWith(BASE64_SUFFIX) ? [name.slice(0, -BASE64_SUFFIX.length), fromBase64(value)] : [name, value],
  );
}

function either(text: string | null | undefined, base64: string | undefined): Data | undefined {
  return base64 === undefined ? (text ?? undefined) : fromBase64(base64);
}

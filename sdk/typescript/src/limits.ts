// The limits that every broker has, whatever its settings, and the checks of them where no broker is asked in time.
//
// A direct send leaves the verdict to the broker. A recorder has none, an outbox is read later, and a message for an ack
// may be stored with a step long before it is sent.

import { byteLength, fromBase64 } from "./bytes.js";
import { COALESCE_KEY_HEADER, coalesceHeaders, DEBOUNCE_MAX_HEADER } from "./coalesce.js";
import { IDEMPOTENCY_KEY_BYTES_MAX } from "./keys.js";
import { type MessageJson, PRIORITY_HEADER } from "./message.js";
import { isUsersValue } from "./stored.js";

const DAY_MS = 86_400_000;

export const DELAY_MS_MAX = 366 * DAY_MS;
/** The limit of a time to live, a backoff and the delay of a retry. */
export const WAIT_MS_MAX = 30 * DAY_MS;
export const ATTEMPTS_MAX = 65_535;
export const SAVED_VALUE_BYTES_MAX = 64 << 10;
export const SAVED_BYTES_MAX = 1 << 20;
const SAVED_NAMES_MAX = 1000;
/** The values that hold a job's messages may exceed its limit by this much. Their names do not count. */
const SENDS_MARGIN_BYTES = 1024;
/** The number of topics in one group or one ack. */
const TOPICS_MAX = 16;
const KEY_BYTES_MAX = 1024;
const HEADERS_MAX = 256;
const HEADERS_BYTES_MAX = 1088 << 10;
/** Each header counts with this many bytes more. */
const HEADER_OVERHEAD_BYTES = 6;
const RANGES = [
  ["delay", "delay_ms", 0, DELAY_MS_MAX],
  ["ttl", "ttl_ms", 0, WAIT_MS_MAX],
  ["backoffInitial", "backoff_initial_ms", 1, WAIT_MS_MAX],
  ["priority", "priority", 0, 9],
  ["maxAttempts", "max_attempts", 1, ATTEMPTS_MAX],
] as const;

export type Header = readonly [name: string, value: string | Uint8Array];

/** Throws if every broker would refuse a message or one of its parts. Adds their topics to `topics`. */
export function checkMessage(message: MessageJson, topics = new Set<string>()): void {
  const { topic, subscription, key, key_base64, ttl_ms = 0, delay_ms = message.debounce_ms ?? 0 } = message;
  if (!/^[\w.-]{1,200}$/.test(topic))
    throw new TypeError(`a topic's name has 1 to 200 letters, digits, '-', '_' and '.', unlike "${topic}"`);
  if (subscription && !/^[\w-]{1,200}$/.test(subscription))
    throw new TypeError(`a subscription's name has 1 to 200 letters, digits, '-' and '_', unlike "${subscription}"`);
  if (topics.add(topic).size > TOPICS_MAX)
    throw new RangeError(`one group or one ack can have messages for at most ${TOPICS_MAX} topics`);
  for (const [option, field, min, max] of RANGES) {
    // The broker also takes a number as text, and null for none.
    const value = String(message[field] ?? min);
    if (/^\d+$/.test(value) && Number(value) >= min && Number(value) <= max) continue;
    const unit = field.endsWith("_ms") ? " ms" : "";
    throw new RangeError(`${option} is ${value}${unit}, but must be a whole number from ${min} to ${max}${unit}`);
  }
  if (ttl_ms > 0 && ttl_ms <= delay_ms)
    throw new RangeError(`ttl is ${ttl_ms} ms, but must exceed the delay of ${delay_ms} ms, which counts towards it`);
  checkKey(key ?? fromBase64(key_base64 ?? ""));
  checkHeaders(headersOf(message));
  for (const part of message.after?.parts ?? []) checkMessage(part, topics);
}

export function checkKey(key: string | Uint8Array): void {
  if (sizeOf(key) > KEY_BYTES_MAX)
    throw new RangeError(`the key has ${sizeOf(key)} bytes, but the limit is ${KEY_BYTES_MAX}`);
}

export function checkIdempotencyKey(key: string | Uint8Array): void {
  if (key.length === 0 || sizeOf(key) > IDEMPOTENCY_KEY_BYTES_MAX)
    throw new RangeError(`idempotencyKey must have 1 to ${IDEMPOTENCY_KEY_BYTES_MAX} bytes`);
}

/** `headers` includes those that the broker makes of the options. */
export function checkHeaderSizes(headers: readonly Header[], bytesMax = HEADERS_BYTES_MAX): void {
  const bytes = headers.reduce((sum, [name, value]) => sum + HEADER_OVERHEAD_BYTES + sizeOf(name) + sizeOf(value), 0);
  if (headers.length <= HEADERS_MAX && bytes <= bytesMax) return;
  const limits = `the limits are ${HEADERS_MAX} headers and ${bytesMax} bytes`;
  throw new RangeError(`the message has ${headers.length} headers of ${bytes} bytes in total, but ${limits}`);
}

export function isReserved(header: string): boolean {
  return /^mp-/i.test(header);
}

export function reservedHeader(name: string): TypeError {
  return new TypeError(`the header ${name} is reserved: names beginning with "mp-" belong to the broker`);
}

/** Returns why a job cannot have all these saved values, if it cannot. */
export function excessOf(values: readonly { name: string; value: unknown }[]): string | undefined {
  const own = values.filter(isUsersValue);
  if (own.length > SAVED_NAMES_MAX)
    return `the job would have ${own.length} saved values, but the limit is ${SAVED_NAMES_MAX}`;
  const bytesOf = (some: typeof values) => some.reduce((sum, { value }) => sum + byteLength(JSON.stringify(value)), 0);
  if (bytesOf(own) <= SAVED_BYTES_MAX && bytesOf(values) <= SAVED_BYTES_MAX + SENDS_MARGIN_BYTES) return undefined;
  return `the job's saved values would have ${bytesOf(values)} bytes of JSON, but the limit is ${SAVED_BYTES_MAX}`;
}

/** Returns the headers with which the broker would store a message. */
function headersOf(message: MessageJson): Header[] {
  const { header_list = [], unique } = message;
  // JavaScript may pass a key as a number, and null for none.
  const priority = message.priority as number | null | undefined;
  const key = message.idempotency_key as string | number | null | undefined;
  const headers: Header[] = coalesceHeaders(message);
  if (priority !== undefined && priority !== null) headers.push([PRIORITY_HEADER, String(priority)]);
  if (key !== undefined && key !== null) headers.push([unique ? "mp-unique-key" : "mp-idempotency-key", String(key)]);
  else if (unique) throw new TypeError("a unique message needs an idempotencyKey");
  for (const { name, value, value_base64 = "" } of header_list) headers.push([name, value ?? fromBase64(value_base64)]);
  return headers;
}

/** A header that stands for an option may also be given by its name, but only once. */
function checkHeaders(headers: Header[]): void {
  const seen = new Set<string>();
  for (const [name, value] of headers.filter(([name]) => isReserved(name))) {
    const isKey = name === "mp-idempotency-key" || name === "mp-unique-key";
    const isPriority = name === PRIORITY_HEADER && (typeof value !== "string" || /^\d$/.test(value));
    const option = isKey ? "key" : name;
    if (seen.has(option) || !(isKey || isPriority || name === COALESCE_KEY_HEADER || name === DEBOUNCE_MAX_HEADER))
      throw reservedHeader(name);
    if (isKey) checkIdempotencyKey(value);
    seen.add(option);
  }
  checkHeaderSizes(headers);
}

function sizeOf(data: string | Uint8Array): number {
  return typeof data === "string" ? byteLength(data) : data.length;
}

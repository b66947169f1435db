// Inserts messages into a PostgreSQL outbox through the caller's client, for the relay to publish.
//
// It imports no driver, and never begins, commits or rolls back. Every message is checked before the one insert runs,
// so a bad message neither aborts the transaction nor becomes a row that the relay cannot send.

import { type Data, toBase64, toBytes, toText } from "./bytes.js";
import { coalesceFields, coalesceHeaders } from "./coalesce.js";
import type { TraceContext } from "./content.js";
import { delayMsOf } from "./duration.js";
import { GROUP_OPTION_NAMES, hasGroupOptions } from "./groups.js";
import { newIdempotencyKey } from "./keys.js";
import { checkHeaderSizes, checkIdempotencyKey, checkKey, DELAY_MS_MAX, isReserved, reservedHeader } from "./limits.js";
import {
  checkedData,
  checkOptions,
  checkPayloadSize,
  headerEntries,
  PRIORITY_HEADER,
  type SendOptions,
} from "./message.js";

/** A `Client` of `pg`, the result of `pool.connect()`, or the object of a transaction in TypeORM or pg-promise. */
export interface OutboxClient {
  query(text: string, values: string[]): Promise<unknown>;
  /** Excludes a `Pool`, whose queries run outside the transaction. */
  totalCount?: never;
  /** Excludes the database object of pg-promise, which is a pool too. */
  $pool?: never;
}

export interface OutboxTarget {
  /** The client of your transaction. The relay publishes the message once that has committed. */
  outbox: OutboxClient;
}

const HEADERS_BYTES_MAX = 64 << 10;
const NO_COLUMN = ["ttl", "unique", "maxAttempts", "backoffInitial"] as const;

/** The options of a message that the outbox can carry. */
export type OutboxOptions = Omit<SendOptions, (typeof NO_COLUMN)[number]> & {
  [Name in (typeof NO_COLUMN)[number]]?: never;
};

interface Row {
  json: string;
  /** The pending verdict of an asynchronous format. */
  checked: Promise<void> | undefined;
}

export const DEFAULT_TABLE = "millpond_outbox";

/** PostgreSQL cuts a longer name short. */
const NAME_BYTES_MAX = 63;
const ROWS_BYTES_MAX = 256 << 20;

export class Outbox {
  readonly #statement: string;
  /** Each client's last insert that waits for checks. Later ones follow it, so that the rows keep their order. */
  readonly #waiting = new WeakMap<OutboxClient, Promise<void>>();

  constructor(table: string) {
    // A delay counts from the statement, not from the transaction's start, and the table limits it to 30 days
    // after `created_at`. A longer one goes into a header, which the relay adds to `deliver_at`.
    this.#statement = `INSERT INTO ${quoted(table)} (topic, payload, key, headers, priority, idempotency_key, created_at, deliver_at)
SELECT topic, decode(payload, 'base64'), key,
  CASE WHEN delay_ms > 2592000000
    THEN coalesce(headers, jsonb_build_object()) || jsonb_build_object('mp-delay', delay_ms || 'ms') ELSE headers END,
  priority, idempotency_key, statement_timestamp(),
  statement_timestamp() + CASE WHEN delay_ms > 2592000000 THEN 0 ELSE delay_ms END * interval '1 millisecond'
FROM ROWS FROM (json_to_recordset($1::json) AS (
  topic text, payload text, key text, headers jsonb, priority smallint, idempotency_key text, delay_ms bigint
)) WITH ORDINALITY`;
  }

  /** Throws if an insert would refuse this database client. */
  check(client: unknown): void {
    checkClient(client);
  }

  /** Unless checks are pending, it inserts before it first awaits, so the rows precede a `COMMIT` that does not wait. */
  async insert<T>(client: unknown, values: Iterable<T>, toRow: (value: T, index: number) => Row): Promise<void> {
    checkClient(client);
    const rows: string[] = [];
    const checks: Promise<void>[] = [];
    let bytes = 0;
    for (const value of values) {
      const { json, checked } = toRow(value, rows.length);
      bytes += byteLength(json);
      if (bytes > ROWS_BYTES_MAX) {
        throw new RangeError(`the messages exceed ${ROWS_BYTES_MAX >> 20} MiB as JSON; send them in several calls`);
      }
      rows.push(json);
      if (checked) checks.push(checked);
    }
    const list = `[${rows.join()}]`;
    const earlier = this.#waiting.get(client);
    if (!earlier && checks.length === 0) {
      await client.query(`${this.#statement} ORDER BY ordinality`, [list]);
      return;
    }
    const ready = Promise.allSettled([earlier]).then(() => Promise.all(checks));
    const inserted = this.#insertAfter(ready, client, list);
    this.#waiting.set(client, inserted);
    await inserted.finally(() => this.#waiting.get(client) === inserted && this.#waiting.delete(client));
  }

  /** A `ROLLBACK` can overtake the wait, as when a sibling in `Promise.all` fails. Nothing is inserted then. */
  async #insertAfter(ready: Promise<unknown>, client: OutboxClient, list: string): Promise<void> {
    const [result] = await Promise.all([client.query("SELECT txid_current()::text AS id", []), ready]);
    // A wrapper of the client may return the rows alone, or nothing.
    const rows = (Array.isArray(result) ? result : (result as { rows?: unknown } | undefined)?.rows) as
      { id?: string }[] | undefined;
    const condition = "txid_status(nullif($2, '')::bigint) IS DISTINCT FROM 'aborted'";
    await client.query(`${this.#statement} WHERE ${condition} ORDER BY ordinality`, [list, rows?.[0]?.id ?? ""]);
  }
}

/** Returns a message as a row in JSON. */
export function encodeRow(topic: string, payload: Data, options: SendOptions, trace: TraceContext | undefined): string {
  if (hasGroupOptions(options)) {
    const name = GROUP_OPTION_NAMES.find((one) => one in options);
    throw new TypeError(`the outbox cannot carry ${name}; through the outbox, send a job that starts the group`);
  }
  for (const name of NO_COLUMN) {
    if (options[name] !== undefined && options[name] !== false) {
      throw new TypeError(`the outbox has no column for ${name}; leave it out, or send the message directly`);
    }
  }
  checkOptions(options);
  const body = toBytes(checkedData(payload, "the payload"));
  checkPayloadSize(body);
  const key = textOf(options.key ?? "", "the key");
  checkKey(key);
  const idempotencyKey = textOf(options.idempotencyKey ?? newIdempotencyKey(), "idempotencyKey");
  checkIdempotencyKey(idempotencyKey);

  const headers = new Map<string, string>();
  for (const [name, value] of headerEntries(options, trace)) {
    headers.set(textOf(name, "a header's name"), textOf(value, `the header ${name}`));
  }
  const priority = takePriority(headers, options.priority);
  const reserved = [...headers.keys()].find(isReserved);
  if (reserved !== undefined) throw reservedHeader(reserved);
  const coalescing = coalesceFields(options);
  for (const [name, value] of coalesceHeaders(coalescing)) headers.set(name, textOf(value, "coalesceKey"));
  checkSizes(headers, priority, idempotencyKey);
  return JSON.stringify({
    topic,
    payload: toBase64(body),
    key: key || null,
    headers: headers.size > 0 ? Object.fromEntries(headers) : null,
    priority,
    idempotency_key: idempotencyKey,
    delay_ms: coalescing.debounce_ms ?? (delayMsOf(options, DELAY_MS_MAX) || null),
  });
}

function checkClient(client: unknown): asserts client is OutboxClient {
  const fields = Object(client) as Record<string, unknown>;
  if (typeof fields.query !== "function") throw new TypeError("outbox must be the pg client of your transaction");
  if (isPool(fields)) {
    throw new TypeError(
      "outbox is a pool, which would insert outside your transaction; pass the client that ran BEGIN, " +
        "or the object that your transaction's callback gets",
    );
  }
}

/** Returns true for an object of pg, pg-promise or TypeORM that takes a connection from a pool for each query. */
function isPool(client: Record<string, unknown>): boolean {
  // TypeORM's data sources, repositories and query runners all have a manager, which may be bound to one connection.
  const manager = Object(client.manager ?? client) as Record<string, unknown>;
  return "totalCount" in client || "$pool" in client || ("getRepository" in manager && !manager.queryRunner);
}

function quoted(table: string): string {
  const parts = table.split(".");
  if (parts.length > 2 || /\p{Cc}/u.test(table) || parts.some((part) => !part || byteLength(part) > NAME_BYTES_MAX)) {
    const rule = `TABLE or SCHEMA.TABLE, each of 1 to ${NAME_BYTES_MAX} bytes without control characters`;
    throw new TypeError(`outboxTable is ${JSON.stringify(table)}, but must be ${rule}`);
  }
  return parts.map((part) => `"${part.replaceAll('"', '""')}"`).join(".");
}

/** Returns the option, or else removes and returns the priority that a job's headers have brought along. */
function takePriority(headers: Map<string, string>, option: number | undefined): number | undefined {
  const priority = option === undefined ? headers.get(PRIORITY_HEADER) : JSON.stringify(option);
  if (priority === undefined) return undefined;
  if (!/^\d$/.test(priority)) throw new RangeError(`priority must be a whole number from 0 to 9, not ${priority}`);
  headers.delete(PRIORITY_HEADER);
  return Number(priority);
}

function checkSizes(headers: Map<string, string>, priority: number | undefined, idempotencyKey: string): void {
  // The relay adds these two, and they count towards the limits.
  const all = new Map(headers).set("mp-idempotency-key", idempotencyKey);
  if (priority !== undefined) all.set(PRIORITY_HEADER, String(priority));
  checkHeaderSizes([...all], HEADERS_BYTES_MAX);
}

function textOf(data: Data, name: string): string {
  const checked = checkedData(data, name);
  try {
    const text = toText(checked);
    if (!text.includes("\0")) return text;
  } catch {
    // The bytes are not UTF-8.
  }
  throw new TypeError(`${name} must be UTF-8 text without NUL, because the outbox stores it as text`);
}

function byteLength(text: string): number {
  return toBytes(text).length;
}

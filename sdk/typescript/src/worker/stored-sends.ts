// The saved values in which a job keeps the messages for its ack. All libraries share their form.
//
//   millpond:sends:0, :1, ...         arrays of messages as an ack has them
//   millpond:sends:index:0, :1, ...   arrays of notes, which say when each message goes out
//   millpond:sends:incomplete         an overflow record, if the messages did not fit; the arrays are then empty
//
// A message that no note mentions always goes out. Workers of 0.6.0 ignore the index, and only append messages.

import { byteLength } from "../bytes.js";
import { SAVED_BYTES_MAX, SAVED_VALUE_BYTES_MAX } from "../limits.js";
import type { MessageJson } from "../message.js";
import { isUsersValue, SENDS_PREFIX } from "../stored.js";
import type { SavedJson } from "./protocol.js";

/** Only the Rust client writes `headers`. */
export type StoredMessage = MessageJson & { position?: string; headers?: Record<string, string> };

/** Stands for messages that did not fit. */
export interface Overflow {
  count: number;
  digest: string;
}

export type Note =
  | {
      /** The step or the value that has stored the messages. */
      name: string;
      /** The ranges of their places. It is missing if they did not fit. */
      sends?: [start: number, end: number][];
      /** They go out only if a run reads that value. */
      if_read?: boolean;
    }
  | {
      /** The joined fingerprints of the messages that may never go out. */
      unstored: string;
    };

const INDEX_PREFIX = `${SENDS_PREFIX}index:`;
const OVERFLOW_NAME = `${SENDS_PREFIX}incomplete`;
/** A save writes only the chunks that have changed, so this bounds its cost in a loop. */
const CHUNK_BYTES = 16 << 10;
/** The broker allows a library 128 names beyond the job's own, and 1 KiB, which is enough for the overflow record. */
const CHUNKS_MAX = 120;

/** @internal Holds what earlier runs have stored, and finds the values that a save must replace. */
export class StoredSends {
  readonly overflow: Overflow | undefined;
  readonly messages: StoredMessage[];
  readonly notes: Note[];
  /** The values once the next save has succeeded, and those of them that the broker may lack. */
  #texts: Map<string, string>;
  readonly #unconfirmed = new Map<string, string>();

  constructor(saved: readonly SavedJson[]) {
    const own = new Map(saved.filter((one) => !isUsersValue(one)).map(({ name, value }) => [name, value]));
    // A Python worker of 0.6.0 may have put the overflow record under the name of a chunk.
    const overflow = [...own.values()].find((value) => value && !Array.isArray(value));
    this.overflow = overflow ? { count: Infinity, digest: "", ...overflow } : undefined;
    this.messages = overflow ? [] : (joined(own, SENDS_PREFIX) as StoredMessage[]);
    this.notes = overflow ? [] : (joined(own, INDEX_PREFIX) as Note[]);
    this.#texts = new Map([...own].map(([name, value]) => [name, JSON.stringify(value)]));
  }

  get unconfirmed(): SavedJson[] {
    return [...this.#unconfirmed].map(([name, text]) => ({ name, value: JSON.parse(text) as unknown, step: false }));
  }

  get hasChunks(): boolean {
    return [...this.#texts].some(([name, text]) => name !== OVERFLOW_NAME && text !== "[]");
  }

  /** Returns false, and changes nothing, if they would not fit any job. */
  replace(messages: string[], notes: Note[]): boolean {
    if (messages.reduce((sum, text) => sum + text.length, 0) > SAVED_BYTES_MAX) return false;
    const index = notes.map((note) => JSON.stringify(note));
    const chunks = new Map([...chunksOf(SENDS_PREFIX, messages), ...chunksOf(INDEX_PREFIX, index)]);
    if (new Set([...chunks.keys(), ...this.#texts.keys()]).size > CHUNKS_MAX) return false;
    if ([...chunks.values()].some((text) => byteLength(text) > SAVED_VALUE_BYTES_MAX)) return false;
    this.#change(chunks);
    return true;
  }

  replaceWithOverflow(overflow: Overflow): void {
    this.#change(new Map(overflow.count > 0 ? [[OVERFLOW_NAME, JSON.stringify(overflow)]] : []));
  }

  /** Notes that the broker has stored `unconfirmed`. */
  confirm(): void {
    this.#unconfirmed.clear();
  }

  /** No name can be deleted, so those that are no longer used get an empty value. */
  #change(used: Map<string, string>): void {
    const emptied = [...this.#texts.keys()].map((name) => [name, name === OVERFLOW_NAME ? "false" : "[]"] as const);
    const texts = new Map<string, string>([...emptied, ...used]);
    for (const [name, text] of texts) if (this.#texts.get(name) !== text) this.#unconfirmed.set(name, text);
    this.#texts = texts;
  }
}

export function rangesOf(places: number[]): [start: number, end: number][] {
  const ranges: [number, number][] = [];
  for (const place of [...places].sort((a, b) => a - b)) {
    const last = ranges.at(-1);
    if (last?.[1] === place) last[1]++;
    else ranges.push([place, place + 1]);
  }
  return ranges;
}

function joined(values: Map<string, unknown>, prefix: string): unknown[] {
  const chunks: unknown[][] = [];
  for (let chunk; Array.isArray((chunk = values.get(`${prefix}${chunks.length}`)));) chunks.push(chunk);
  return chunks.flat();
}

function chunksOf(prefix: string, items: string[]): [name: string, text: string][] {
  const chunks: string[][] = [];
  let size = Infinity;
  for (const item of items) {
    const bytes = byteLength(item);
    if (size + bytes >= CHUNK_BYTES) {
      chunks.push([]);
      size = 0;
    }
    chunks.at(-1)?.push(item);
    size += bytes + 1;
  }
  return chunks.map((chunk, index) => [`${prefix}${index}`, `[${chunk.join()}]`]);
}

// The messages that a job publishes with its ack, including those whose calls this run skips.
//
// `sendOnAck` only adds a message to a list. A retry skips finished steps and resumes loops from saved values, so it would
// lose the messages of that code. Two rules say which messages are stored in the broker for it:
//
// 1. Code outside steps runs again, so its messages are not stored.
// 2. A step stores the messages made inside it. A save stores those made since the run first read the saved name.
//
// The step or value that has stored a message is its *owner*. Every later ack has a message with an owner. A run *reaches*
// that message when it skips the step or reads the value, which gives the message its place in the ack.
// sdk/python/src/millpond/_pending_sends.py opens with a worked example, and explains the other terms.
//
// The rules and the digests are frozen. docs/internals/libraries.md has all of them, and the tables that pin them.

import { createHash } from "node:crypto";

import { byteLength } from "../bytes.js";
import type { DataCodec } from "../codec.js";
import { SENTRY_TRACE_HEADER, TASK_HEADER } from "../content.js";
import type { Target } from "../declare.js";
import { PAGING } from "../groups.js";
import { checkMessage } from "../limits.js";
import { BATCH_MAX, type MessageJson, messagesIn, REQUEST_BYTES_MAX, withDelays } from "../message.js";
import type { Output } from "../topic.js";
import { Reject } from "./outcomes.js";
import type { SavedJson } from "./protocol.js";
import { type Overflow, type Note, rangesOf, type StoredMessage, StoredSends } from "./stored-sends.js";

/** One call of a step's function. A step that has failed may have another. */
export interface StepCall {
  readonly name: string;
  readonly outer: StepCall | undefined;
  readonly beganAt: number;
  state: "running" | "finished" | "failed";
}

/** The steps that a send is made for. */
export interface Scope {
  readonly step?: StepCall | undefined;
  /** The running steps, if the caller's step is unknown. Each stores the message, and none drops it. */
  readonly beside?: readonly StepCall[] | undefined;
}

/** One call of `sendOnAck`. Its times are readings of its run's clock. */
export interface Send {
  /** It is undefined for a message that only an earlier run has made. */
  made?: { output: Output; codecs: DataCodec<unknown>[] } | undefined;
  json: string;
  bytes: number;
  /** The topic of the message, and that of each of its parts. */
  topics: string[];
  partKey: string | undefined;
  position: string | undefined;
  scope: Scope;
  /** When this run has made or reached it, or else 0. */
  madeAt: number;
  /** The name of the step or the value that has stored it. */
  owner: string | undefined;
  /** When this run began or skipped that step, or first read that value. Of two owners, the earlier is the outer. */
  ownerReachedAt: number;
  digest?: string;
  fingerprint?: string;
}

/** Returns what must exist for a message of an earlier run, of which only the topic's name is known. */
export type TargetOf = (topic: string, needsQueue: boolean) => Target;

/** What a save stores. Each level needs less room than the one before. */
type Extent = "all" | "owned" | "overflow";

/** The owner of a stored message whose step or value is unknown. It is in every ack. */
const NO_NAME = "";
const FINGERPRINT_DIGITS = 8;
const TRACE_HEADERS = ["traceparent", "tracestate", SENTRY_TRACE_HEADER];

/** @internal */
export class PendingSends {
  readonly #stored: StoredSends;
  /** The plain values of earlier runs, and a digest of each that this run has read or saved. */
  readonly #earlier: Map<string, unknown>;
  readonly #position = new Map<string, string>();
  /** Counts the run's sends, first reads and steps. */
  #clock = 0;
  readonly #readAt = new Map<string, number>();
  #sends: Send[] = [];
  /** The stored messages that this run has neither reached nor made again. */
  #waiting: Send[] = [];
  /** By digest, the stored messages that this run has not made again. */
  readonly #storedCopies = new Map<string, Send[]>();
  readonly #byPartKey = new Map<string, Send[]>();
  /** For each name that was saved without a read, the messages that its read would add. */
  readonly #ifRead = new Map<string, Send[]>();
  /** Those of the names whose messages did not fit. */
  readonly #lostIfRead = new Set<string>();
  /** The fingerprints of the messages without an owner that earlier runs have made, and this one has not. */
  #leftOut: string[] = [];
  /** The overflow record of an earlier run, until this one has made all the messages that it stands for. */
  #missing: Overflow | undefined;
  /** At least the size of the ack. It saves counting at each call. */
  #totals = { count: 0, bytes: 0, topics: new Set<string>() };
  #extentMax: Extent = "all";

  constructor(saved: readonly SavedJson[]) {
    this.#earlier = new Map(saved.filter(({ step }) => !step).map(({ name, value }) => [name, value]));
    this.#stored = new StoredSends(saved);
    this.#missing = this.#stored.overflow;
    const sends = this.#stored.messages.map(restored);
    for (const note of this.#stored.notes) this.#restoreNote(note, sends);
    for (const send of sends) {
      appendTo(this.#storedCopies, digestOf(send), send);
      if (send.owner !== undefined) this.#count(send);
      (send.owner === NO_NAME ? this.#sends : this.#waiting).push(send);
    }
  }

  /** How many messages the ack lacks, of those that earlier runs have made before their last save. */
  get leftOut(): number {
    return this.#leftOut.length;
  }

  noteRead(name: string, step: StepCall | undefined): void {
    if (!this.#readAt.has(name)) this.#readAt.set(name, ++this.#clock);
    if (this.#earlier.has(name) && !this.#position.has(name)) this.noteSave(name, this.#earlier.get(name));
    for (const send of this.#ifRead.get(name) ?? []) {
      // The others were made by code that is running again.
      if (send.owner !== undefined || (send.madeAt > 0 && !isDropped(send) && !isBesideFailure(send))) continue;
      send.owner = name;
      this.#noteRepeat(send);
    }
    this.reach(name, step);
  }

  /** Takes the value as a later run parses it from JSON. */
  noteSave(name: string, value: unknown): void {
    this.#position.set(name, sha256(JSON.stringify([name, value], (_, one: unknown) => withSortedKeys(one))));
  }

  /** Puts the stored messages of a name into the order, because the run has read it or has skipped its step. */
  reach(name: string, step: StepCall | undefined): void {
    for (const send of this.#waiting) if (send.owner === name) this.#append(send, { step });
    this.#waiting = this.#waiting.filter(({ owner }) => owner !== name);
  }

  beginStep(name: string, outer: StepCall | undefined): StepCall {
    // Until now, work that outlives a failed call could still have saved a position after them.
    const failed = new Set(this.#sends.filter((send) => isDropped(send) && send.scope.step?.name === name));
    if (failed.size > 0) {
      for (const send of [...this.#ifRead.values()].flat()) failed.delete(send);
      this.#sends = this.#sends.filter((send) => !failed.has(send));
    }
    return { name, outer, beganAt: ++this.#clock, state: "running" };
  }

  /** Adds a message, unless the group would drop it for its part key. Throws if every broker would refuse the ack. */
  add(output: Output, codecs: DataCodec<unknown>[], scope: Scope): Send {
    const { step } = scope;
    const message = JSON.parse(withDelays(output.json)) as MessageJson;
    const isLate = step?.state === "finished";
    const values = [...this.#position.values()].sort().join() + (step && !isLate ? step.name : "");
    const send: Send = {
      made: { output, codecs },
      json: output.json,
      bytes: output.bytes,
      topics: messagesIn(message).map(({ topic }) => topic),
      partKey: output.partKey,
      position: values ? sha256(values).slice(0, 16) : undefined,
      scope,
      madeAt: 0,
      // The step has left work running, which a later run does not start.
      owner: isLate ? step.name : undefined,
      ownerReachedAt: 0,
    };
    const copy = this.#takeStoredCopy(send);
    if (copy) {
      copy.made = send.made;
      if (this.#waiting.includes(copy)) this.#append(copy, scope);
      this.#waiting = this.#waiting.filter((one) => one !== copy);
      return copy;
    }
    if (this.#repeatsPartKey(send)) return send;
    try {
      this.#checkRoom(send, message);
    } catch {
      this.#totals = { count: 0, bytes: 0, topics: new Set() };
      for (const one of this.#outgoing()) this.#addToTotals(one);
      this.#checkRoom(send, message);
    }
    this.#append(send, scope);
    this.#matchOverflow();
    return send;
  }

  /**
   * Chooses the messages that a step stores. The result must be called just before the `update` of the request that has
   * the step's value, because an earlier request must not store them.
   */
  finishStep(step: StepCall): () => void {
    const isFor = ({ scope }: Send) => isWithin(scope.step, step) || scope.beside?.includes(step);
    const inside = this.#sends.filter((send) => isFor(send) && mayStore(send, step));
    step.state = "finished";
    const sinceRead = this.#readAt.has(step.name) ? this.prepareSave(step.name, step.outer) : undefined;
    return () => {
      for (const send of inside) giveTo(send, step.name, step.beganAt);
      sinceRead?.();
    };
  }

  /** Is like `finishStep`, for a value that is saved inside `step` or outside all steps. */
  prepareSave(name: string, step: StepCall | undefined): () => void {
    const sends = this.#sends.filter((send) => mayStore(send, step));
    const readAt = this.#readAt.get(name);
    return () => {
      if (readAt === undefined) {
        this.#ifRead.set(name, sends);
        this.#lostIfRead.delete(name);
      } else {
        for (const send of sends) if (send.madeAt > readAt) giveTo(send, name, readAt);
      }
    };
  }

  /** Returns what the next request must store beside the job's own values. Only one may be in flight. */
  update(): SavedJson[] {
    if (!this.#isIncomplete) this.#write();
    return this.#stored.unconfirmed;
  }

  /** Notes that the broker has stored the last `update`. */
  confirm(): void {
    this.#stored.confirm();
  }

  /** Stores less from now on, after a save was refused. Returns false if that frees nothing. */
  makeRoom(): boolean {
    if (this.#extentMax === "overflow" || !this.#stored.hasChunks) return false;
    this.#extentMax = this.#extentMax === "all" ? "owned" : "overflow";
    return true;
  }

  /** Returns the messages of the ack. Throws if those of an earlier run may be missing. */
  outputs(targetOf: TargetOf): Output[] {
    if (this.#isIncomplete) {
      const problem = "an earlier run called sendOnAck with more data than could be stored with its steps";
      const remedy = "resend the job to run it from its start, and let it use send, or references to large data";
      throw new Reject(`${problem}, and this run has not made the same calls; ${remedy}`);
    }
    return this.#outgoing().map(({ made, json, bytes }) => {
      if (made) return made.output;
      const message = JSON.parse(json) as MessageJson;
      // A follow-up and its parts need the subscriptions of their queues.
      const isGroup = !!(message.after ?? message.join);
      const targets = messagesIn(message).map((one) => targetOf(one.topic, isGroup && isJob(one)));
      return { json, bytes, values: 0, topic: (targets[0] as Target).topic, targets };
    });
  }

  /** Returns the codecs of the ack's messages and their parts, for a test's recorder. `known` takes them to later runs. */
  codecs(known: Map<string, DataCodec<unknown>[]>): DataCodec<unknown>[] {
    for (const send of this.#sends) if (send.made) known.set(digestOf(send), send.made.codecs);
    return this.#outgoing().flatMap((send) => send.made?.codecs ?? known.get(digestOf(send)) ?? []);
  }

  /** The ack needs messages that did not fit. Their record stays as it is until this run has made them again. */
  get #isIncomplete(): boolean {
    return !!this.#missing || (this.leftOut > 0 && [...this.#lostIfRead].some((name) => this.#readAt.has(name)));
  }

  #restoreNote(note: Note, sends: Send[]): void {
    if ("unstored" in note) {
      this.#leftOut = note.unstored.match(new RegExp(`.{${FINGERPRINT_DIGITS}}`, "g")) ?? [];
    } else if (note.sends) {
      const named = note.sends.flatMap(([start, end]) => sends.slice(start, end));
      for (const send of named) send.owner = note.if_read ? undefined : note.name;
      if (note.if_read) this.#ifRead.set(note.name, named);
    } else {
      this.#lostIfRead.add(note.name);
    }
  }

  #append(send: Send, scope: Scope): void {
    send.scope = scope;
    send.madeAt = send.ownerReachedAt = ++this.#clock;
    this.#sends.push(send);
    this.#count(send);
  }

  #count(send: Send): void {
    this.#addToTotals(send);
    if (send.partKey !== undefined) appendTo(this.#byPartKey, send.partKey, send);
  }

  #addToTotals({ topics, bytes }: Send): void {
    this.#totals.count += topics.length;
    this.#totals.bytes += bytes + 1;
    for (const topic of topics) this.#totals.topics.add(topic);
  }

  #checkRoom(send: Send, message: MessageJson): void {
    const { count, bytes, topics } = this.#totals;
    if (count + send.topics.length > BATCH_MAX || bytes + send.bytes > REQUEST_BYTES_MAX) {
      const problem = `a job can send at most ${BATCH_MAX} messages and 16 MiB of JSON with its ack`;
      throw new RangeError(send.made?.output.targets ? `${problem}; for more, ${PAGING}` : problem);
    }
    checkMessage(message, new Set(topics));
  }

  /** Removes and returns the stored message that this call repeats, if there is one. */
  #takeStoredCopy(send: Send): Send | undefined {
    // If an earlier run made it without an owner, an equal message with an owner came from another call.
    const isRepeat = this.#noteRepeat(send);
    const copies = (this.#storedCopies.size > 0 && this.#storedCopies.get(digestOf(send))) || [];
    const index = copies.findIndex(({ owner }) => !(isRepeat && owner));
    return index < 0 ? undefined : copies.splice(index, 1)[0];
  }

  #noteRepeat(send: Send): boolean {
    const index = this.leftOut > 0 ? this.#leftOut.indexOf(fingerprintOf(send)) : -1;
    if (index >= 0) this.#leftOut.splice(index, 1);
    return index >= 0;
  }

  /** A message of another step does not count before it is stored, because that step may still fail. */
  #repeatsPartKey({ partKey, scope }: Send): boolean {
    const others = partKey === undefined ? undefined : this.#byPartKey.get(partKey);
    return !!others?.some(
      (one) => one.owner !== undefined || (one.scope.step === scope.step && one.scope.beside === scope.beside),
    );
  }

  #matchOverflow(): void {
    if (!this.#missing || this.#sends.length < this.#missing.count) return;
    const latest = this.#sends.slice(-this.#missing.count);
    if (overflowOf(latest).digest !== this.#missing.digest) return;
    this.#missing = undefined;
    for (const send of latest) send.owner = NO_NAME;
  }

  /** Stores as much as fits: all messages, or those that have an owner, or else an overflow record. */
  #write(): void {
    const known = [...this.#waiting, ...this.#sends];
    const owned = new Set(withoutRepeatedKeys(known.filter(({ owner }) => owner !== undefined)));
    const ifRead = new Map<string, Send[]>();
    for (const [name, sends] of this.#ifRead) {
      const unowned = sends.filter(({ owner }) => owner === undefined);
      if (unowned.length > 0) ifRead.set(name, unowned);
    }
    const unsure = new Set([...ifRead.values()].flat());
    const unstored = this.#sends.filter((one) => one.owner === undefined && (unsure.has(one) || !openStepOf(one)));
    const fingerprints = [...this.#leftOut, ...unstored.map(fingerprintOf)].slice(-BATCH_MAX);
    const replace = (sends: Send[], conditions: Map<string, Send[]>, lost: Set<string>) => {
      const notes = [...notesOn(sends, conditions), ...[...lost].map((name) => ({ name, if_read: true }))];
      const last = fingerprints.length > 0 ? [{ unstored: fingerprints.join("") }] : [];
      return this.#stored.replace(sends.map(storedJson), [...notes, ...last]);
    };

    const kept = known.filter((send) => owned.has(send) || unsure.has(send));
    if (this.#extentMax === "all" && replace(kept, ifRead, this.#lostIfRead)) return;
    const lost = new Set([...this.#lostIfRead, ...ifRead.keys()]);
    if (this.#extentMax === "overflow" || !replace([...owned], new Map(), lost))
      this.#stored.replaceWithOverflow(overflowOf(kept));
  }

  #outgoing(): Send[] {
    const unreached = this.#waiting.filter(({ owner }) => owner !== undefined);
    return withoutRepeatedKeys([...unreached, ...this.#sends.filter((send) => !isDropped(send))]);
  }
}

/** @internal Returns true if the message's step has failed, and no save inside that has stored it. */
export function isDropped({ owner, scope }: Send): boolean {
  return owner === undefined && scope.step?.state === "failed";
}

function isBesideFailure({ scope }: Send): boolean {
  return !!scope.beside?.some(({ state }) => state === "failed");
}

function openStepOf({ scope: { step } }: Send): StepCall | undefined {
  return step?.state === "finished" ? undefined : step;
}

function isWithin(inner: StepCall | undefined, outer: StepCall): boolean {
  return inner !== undefined && (inner === outer || isWithin(inner.outer, outer));
}

/** The messages of a step that runs beside a save are that step's to store or drop. */
function mayStore(send: Send, saver: StepCall | undefined): boolean {
  const step = openStepOf(send);
  return send.owner !== undefined || !step || isWithin(saver, step);
}

/** Makes the name the message's owner. An outer owner stays, because a run that skips it misses the inner one. */
function giveTo(send: Send, name: string, reachedAt: number): void {
  if (send.owner === NO_NAME || (send.owner !== undefined && send.ownerReachedAt <= reachedAt)) return;
  send.owner = name;
  send.ownerReachedAt = reachedAt;
}

function restored({ position, ...message }: StoredMessage): Send {
  const json = JSON.stringify(message);
  const topics = messagesIn(message).map(({ topic }) => topic);
  const unreached = { scope: {}, madeAt: 0, ownerReachedAt: 0 };
  return { json, bytes: byteLength(json), topics, partKey: message.part_key, position, owner: NO_NAME, ...unreached };
}

function withoutRepeatedKeys(sends: Send[]): Send[] {
  const keys = new Set<string>();
  return sends.filter(({ partKey }) => partKey === undefined || (!keys.has(partKey) && keys.add(partKey)));
}

function notesOn(sends: Send[], ifRead: Map<string, Send[]>): Note[] {
  const places = new Map(sends.map((send, place) => [send, place]));
  const rangesFor = (some: Send[]) => rangesOf(some.flatMap((send) => places.get(send) ?? []));
  const owned = new Map<string, Send[]>();
  for (const send of sends) if (send.owner) appendTo(owned, send.owner, send);
  return [
    ...[...owned].map(([name, some]) => ({ name, sends: rangesFor(some) })),
    ...[...ifRead].map(([name, some]) => ({ name, sends: rangesFor(some), if_read: true })),
  ];
}

function appendTo(lists: Map<string, Send[]>, key: string, send: Send): void {
  if (!lists.get(key)?.push(send)) lists.set(key, [send]);
}

function overflowOf(sends: Send[]): Overflow {
  return { count: sends.length, digest: sha256(sends.map(digestOf).sort().join()) };
}

/** Returns what a chunk adds to the fields of a message. */
function positionField({ position }: Send): string {
  return position ? `,"position":${JSON.stringify(position)}` : "";
}

function storedJson(send: Send): string {
  return `${send.json.slice(0, -1)}${positionField(send)}}`;
}

/** Returns the same text for two messages at one position that differ only in their trace context. */
function digestOf(send: Send): string {
  return (send.digest ??= sha256(canonicalJson(send) + positionField(send)));
}

function fingerprintOf(send: Send): string {
  return (send.fingerprint ??= sha256(canonicalJson(send)).slice(0, FINGERPRINT_DIGITS));
}

function canonicalJson({ json }: Send): string {
  return JSON.stringify(JSON.parse(json), (name, value: unknown) => {
    if (name === "header_list")
      return (value as { name: string }[]).filter((header) => !TRACE_HEADERS.includes(header.name));
    // A message that has only trace headers equals one without any.
    const isMessage = typeof value === "object" && value !== null && "topic" in value;
    return withSortedKeys(isMessage ? { header_list: [], ...value } : value);
  });
}

function withSortedKeys(value: unknown): unknown {
  if (typeof value !== "object" || value === null || Array.isArray(value)) return value;
  return Object.fromEntries(Object.entries(value).sort(([a], [b]) => (a < b ? -1 : 1)));
}

function sha256(text: string): string {
  return createHash("sha256").update(text).digest("hex");
}

function isJob({ header_list = [], headers = {} }: StoredMessage): boolean {
  return TASK_HEADER in headers || header_list.some(({ name }) => name === TASK_HEADER);
}

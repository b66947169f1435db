// Encodes a group: a follow-up with its parts, which may be follow-ups themselves.
//
// A message is encoded when it is made, so a group only joins the texts of its parts.

import { byteLength } from "./bytes.js";
import { DEFAULT_CLUSTER } from "./clusters.js";
import type { DataCodec } from "./codec.js";
import type { Target } from "./declare.js";
import { type Duration, toMs } from "./duration.js";
import { BATCH_MAX, type EncodedMessage, REQUEST_BYTES_MAX, type SendOptions } from "./message.js";

/** The options that make a job a follow-up, which runs after its parts. */
export interface FollowUpOptions {
  /** Its parts, from `task.message`. They are stored with it or not at all. With none, it runs at once. */
  after?: readonly Message[] | undefined;
  /** How long it waits for its parts, at most 366 days. Default: 7 days. */
  afterTimeout?: Duration | undefined;
  /** Runs it even if a part has failed or the time has run out. Default: false, which makes it a dead letter. */
  partial?: boolean | undefined;
}

export interface SubscriptionChoice {
  /** For a topic's follow-up or part: the subscription that runs it, which must exist. Default: `"run"`. */
  subscription?: string | undefined;
}

/** The options of a part. */
export interface MessageOptions extends SendOptions, FollowUpOptions {
  /** A second part with this key is not added to the group. At most 1,024 bytes. */
  partKey?: string | undefined;
}

/** The options of `sendOnAck`. */
export interface AckOptions extends MessageOptions, SubscriptionChoice {
  /** Adds the message to the group of which this job is a part. */
  join?: boolean | undefined;
}

/** @internal A message with all its parts. */
export interface Tree extends EncodedMessage {
  /** The codec of the message, and then those of its parts, depth first. */
  codecs: DataCodec<unknown>[];
  /** Each topic once. */
  targets: Target[];
  partKey: string | undefined;
  /** The number of nested follow-ups. */
  levels: number;
  /** The pending verdict of asynchronous formats. */
  checked: Promise<void> | undefined;
}

/** @internal The call that has got a message. */
export type Role = "send" | "message" | "sendOnAck";

/** A job that has not been sent. It becomes a part through the option `after`, in any number of groups. */
export class Message {
  /** Keeps other objects from having this type. */
  declare private readonly isMessage: never;
  /** @internal */
  readonly tree: Tree;

  /** @internal */
  constructor(tree: Tree) {
    this.tree = tree;
  }
}

export const GROUP_OPTION_NAMES = ["after", "afterTimeout", "partial", "join", "partKey", "subscription"] as const;
export const PAGING =
  "let a part add up to 999 others and the part for the next page, with job.sendOnAck(task, data, { join: true })";

const LEVELS_MAX = 4;
const PART_KEY_BYTES_MAX = 1024;
const TIMEOUT_MS_MAX = 366 * 86_400_000;

/** @internal Returns true if the options name any of a group, even as undefined. */
export function hasGroupOptions(options: object): boolean {
  return (
    "after" in options ||
    "join" in options ||
    "partKey" in options ||
    "afterTimeout" in options ||
    "partial" in options ||
    "subscription" in options
  );
}

/** @internal Checks the options of a group, and returns the others. */
export function ownOptions(options: AckOptions, role: Role): SendOptions {
  const { after, afterTimeout, partial, join, partKey, subscription, ...own } = options;
  const isPart = role === "message" || join === true;
  for (const [name, value] of Object.entries({ join, partial })) {
    if (typeof (value ?? false) !== "boolean") throw new TypeError(`${name} must be true or false`);
  }
  if (join && role !== "sendOnAck") {
    throw new TypeError("only a running part can add parts; in its handler, use job.sendOnAck with join");
  }
  if (after === undefined) {
    if (afterTimeout !== undefined || partial) throw new TypeError("afterTimeout and partial need after");
  } else {
    refuse(own, ["coalesceKey", "delay", "at"], "a follow-up, which its last part makes due");
  }
  if (isPart) {
    const names = ["idempotencyKey", "coalesceKey"] as const;
    refuse(own, names, "a part, because each must be counted; use partKey, or give the follow-up an idempotencyKey");
  }
  if (partKey !== undefined) {
    if (!isPart) throw new TypeError("partKey is for a part; give it to task.message, or to sendOnAck with join");
    if (typeof partKey !== "string" || !partKey || !partKey.isWellFormed() || byteLength(partKey) > PART_KEY_BYTES_MAX)
      throw new RangeError(`partKey must be text of 1 to ${PART_KEY_BYTES_MAX} bytes`);
  }
  if (subscription !== undefined && !isPart && after === undefined)
    throw new TypeError("subscription is an option of a follow-up or a part");
  return own;
}

/** @internal Adds the options of a group to an encoded message. */
export function treeOf(
  own: EncodedMessage & Pick<Tree, "checked"> & { codec: DataCodec<unknown>; target: Target },
  { after, afterTimeout, partial, join, partKey, subscription }: AckOptions,
): Tree {
  const parts = after === undefined ? [] : withoutRepeatedKeys(treesOf(after));
  const count = parts.reduce((sum, { codecs }) => sum + codecs.length, 1);
  if (count > BATCH_MAX) {
    const problem = `the group has ${count} messages, but one send can have ${BATCH_MAX} with the follow-up`;
    throw new RangeError(`${problem}; for more, ${PAGING}`);
  }
  const levels = after === undefined ? 0 : 1 + Math.max(0, ...parts.map((part) => part.levels));
  if (levels > LEVELS_MAX) {
    const problem = `follow-ups are nested ${levels} deep, but one send can have ${LEVELS_MAX} levels`;
    throw new RangeError(`${problem}; let a part send the deeper ones with sendOnAck and join`);
  }

  // `after` comes last, so that the text ends with its empty list of parts.
  const fields = JSON.stringify({
    join: join || undefined,
    part_key: partKey,
    subscription,
    after: after && { timeout_ms: timeoutMs(afterTimeout), partial: partial || undefined, parts: [] },
  });
  const tail = after ? `${fields.slice(1, -"]}}".length)}${parts.map(({ json }) => json).join()}]}}` : fields.slice(1);
  const json = fields === "{}" ? own.json : `${own.json.slice(0, -1)},${tail}`;
  const bytes = parts.reduce((sum, part) => sum + part.bytes + 1, own.bytes + byteLength(fields));
  if (bytes > REQUEST_BYTES_MAX) {
    const problem = `the messages of the group have ${bytes} bytes as JSON, but the limit is 16 MiB`;
    throw new RangeError(`${problem}; send references to large data, or ${PAGING}`);
  }

  const targets = new Map([[own.target.topic.name, own.target]]);
  for (const target of parts.flatMap((part) => part.targets)) {
    if (!targets.get(target.topic.name)?.subscription) targets.set(target.topic.name, target);
  }
  const checks = [own, ...parts].flatMap((one) => one.checked ?? []);
  const checked = checks.length === 0 ? undefined : Promise.all(checks).then(() => undefined);
  // The caller may await it only later.
  checked?.catch(() => undefined);
  const codecs = [own.codec, ...parts.flatMap((part) => part.codecs)];
  return { json, bytes, values: own.values, codecs, targets: [...targets.values()], partKey, levels, checked };
}

/** @internal Throws unless `cluster` is a home of every topic of a group. */
export function checkHome(targets: readonly Target[], cluster: string): void {
  for (const { topic } of targets) {
    const home = topic.cluster ?? DEFAULT_CLUSTER;
    if (home === cluster || topic.alsoOn?.includes(cluster)) continue;
    const problem = `a group stays on one cluster, here ${cluster}, but ${topic.name} is on ${home}`;
    throw new TypeError(`${problem}; put all its queues on one cluster`);
  }
}

function treesOf(after: unknown): Tree[] {
  // Not `instanceof`, which fails when a program loads both the ES and the CommonJS build.
  const trees = Array.isArray(after) ? Array.from(after, (part) => (part as Partial<Message> | null)?.tree) : [null];
  if (trees.every((tree): tree is Tree => Array.isArray(tree?.codecs))) return trees;
  throw new TypeError("after must be an array of messages, such as photos.map((photo) => resize.message(photo))");
}

/** The broker would drop these parts too, but only after it has counted them. */
function withoutRepeatedKeys(parts: Tree[]): Tree[] {
  const keys = new Set<string>();
  return parts.filter(({ partKey }) => partKey === undefined || keys.size < keys.add(partKey).size);
}

function timeoutMs(timeout: Duration | undefined): number | undefined {
  const ms = timeout === undefined ? undefined : toMs("afterTimeout", timeout, TIMEOUT_MS_MAX);
  if (ms !== 0) return ms;
  throw new RangeError("afterTimeout is 0 ms, but must be at least 1 ms");
}

function refuse(options: SendOptions, names: readonly (keyof SendOptions)[], what: string): void {
  const name = names.find((one) => options[one] !== undefined);
  if (name) throw new TypeError(`${name} is not an option of ${what}`);
}

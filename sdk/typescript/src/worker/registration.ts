// Registers a worker's tasks with one broker or cluster, which then decides their retries and applies their limits.
//
// A queue stays registered while requests fail, because the broker has logged its policies. Only a refusal makes the
// worker follow `unregistered.ts` for it. Every later round tries again.

import { randomUUID } from "node:crypto";

import { now } from "../clock.js";
import { ATTEMPT_TIMEOUT_MS, type Connection, type ErrorJson, errorOf } from "../connection.js";
import { isVerdict, type MillpondError, toMillpondError } from "../errors.js";
import { BATCH_MAX } from "../message.js";
import { unappliedOptions } from "../unregistered.js";
import { VERSION } from "../version.js";
import type { Identity, LogLevel, Roster } from "./protocol.js";
import { mayConcernBody } from "./settle.js";

/** A queue whose jobs the worker runs. */
export interface Served {
  readonly topic: string;
  readonly subscription: string;
  /** A change replaces the object. */
  readonly roster: Roster;
  /** The number of its jobs that can run at once, without reserved slots. */
  readonly slots: number;
  /** It takes no more jobs, and waits for the running ones. */
  readonly isDraining?: boolean;
  log(level: LogLevel, message: string): void;
  /** The task has ready jobs, and no live worker has it. */
  onWaiting?(task: string): void;
}

interface Entry {
  queue: Served;
  /** The roster on which the broker has last ruled. While it is the queue's own, a heartbeat is enough. */
  stated?: Roster | undefined;
  isRegistered: boolean;
  ignoresExceptTasks?: boolean;
  /** The tasks whose options have been logged as not applied. */
  readonly reported: Set<string>;
  /** A failure or a refusal has been logged since the queue was last registered. */
  hasWarned?: boolean;
  /** Those of its last result. Every heartbeat repeats them. */
  warnings?: string[];
  /** The broker may list the worker as draining. */
  isListedAsDraining?: boolean;
}

type ItemJson = Pick<Served, "topic" | "subscription"> & Partial<Roster>;

interface ResultJson {
  registered: boolean;
  waiting_tasks?: string[];
  warnings?: string[];
  ignores_except_tasks?: boolean;
  status?: number;
  error?: ErrorJson;
}

const REPEAT_MS = 3000;
/** A worker counts as alive for 10 s, which leaves time to try another member. */
const HEARTBEAT_TIMEOUT_MS = 3000;
/** Even with the longest names, this many tasks fit the 1 MiB at which many proxies refuse a body. */
const TASKS_PER_REQUEST_MAX = 2000;

export class Registration {
  /** Rises whenever the broker has accepted tasks. A take that was sent before may not get all their jobs. */
  generation = 0;
  repeatMs = REPEAT_MS;
  /** The declarations have `body`, and so decide when the policies change. */
  declares = false;
  /** The queues whose workers are starting. A declaration may come before their first round. */
  readonly starting = new Set<Served>();
  readonly #id = randomUUID();
  readonly #startedAt = now();
  readonly #connection: Connection;
  readonly #identity: Identity;
  readonly #entries = new Map<string, Entry>();
  /** The queues of which the broker must forget this worker. */
  readonly #leaving: Served[] = [];
  #isRouteRefused = false;

  constructor(connection: Connection, identity: Identity) {
    this.#connection = connection;
    this.#identity = identity;
  }

  /** Sets the queues of the next round. Of several for one subscription, the last counts. */
  replace(queues: readonly Served[]): void {
    const wanted = new Map(queues.map((queue) => [keyOf(queue), queue]));
    for (const [key, entry] of this.#entries) {
      if (wanted.has(key)) continue;
      this.#entries.delete(key);
      if (entry.isRegistered) this.#leaving.push(entry.queue);
    }
    for (const [key, queue] of wanted) {
      const known = this.#entries.get(key) ?? { isRegistered: false, reported: new Set<string>() };
      this.#entries.set(key, { ...known, queue });
    }
  }

  /**
   * Tells the broker what has changed, and that the worker is alive. Resolves with false if a request has failed and
   * should soon be repeated. It never rejects. Neither it nor `replace` may be called while a round is in progress.
   */
  async round(): Promise<boolean> {
    await this.#leave();
    const entries = [...this.#entries.values()];
    // A heartbeat may show that the broker has forgotten the worker.
    const isComplete = (await this.#sendAll(entries)) && (await this.#sendAll(entries.filter(({ stated }) => !stated)));
    await this.#leave();
    if (isComplete) await this.#announceDrains(entries.filter(({ isRegistered }) => isRegistered));
    return isComplete;
  }

  /** Returns the registration for a declaration, unless the worker has none. */
  body(): object | undefined {
    const items = new Map<string, ItemJson>();
    for (const queue of this.starting) if (queue.roster.tasks.length > 0) items.set(keyOf(queue), itemOf(queue));
    for (const [key, { queue, stated, isRegistered }] of this.#entries) {
      items.set(key, itemOf(queue, isRegistered ? stated : undefined));
    }
    return items.size === 0 || this.#isRouteRefused ? undefined : this.#bodyOf([...items.values()]);
  }

  /** Returns the value of `registered_as` for a take. */
  get id(): string | undefined {
    for (const { isRegistered } of this.#entries.values()) if (isRegistered) return this.#id;
    return undefined;
  }

  /** Returns true if the broker applies the policies of this queue's tasks. */
  covers(queue: Pick<Served, "topic" | "subscription">): boolean {
    return this.#entries.get(keyOf(queue))?.isRegistered ?? false;
  }

  /** Returns true if the broker has said that a take cannot leave out tasks of this queue. */
  ignoresExceptTasks(queue: Pick<Served, "topic" | "subscription">): boolean {
    return this.#entries.get(keyOf(queue))?.ignoresExceptTasks ?? false;
  }

  async #sendAll(entries: Entry[]): Promise<boolean> {
    for (const pending = [...entries]; pending.length > 0;) {
      let count = 0;
      let tasks = 0;
      for (const { queue, stated } of pending.slice(0, BATCH_MAX)) {
        if (stated !== queue.roster) tasks += queue.roster.tasks.length;
        if (count > 0 && tasks > TASKS_PER_REQUEST_MAX) break;
        count++;
      }
      if (!(await this.#send(pending.splice(0, count)))) return false;
    }
    return true;
  }

  async #send(entries: Entry[]): Promise<boolean> {
    const rosters = entries.map(({ queue }) => queue.roster);
    const isHeartbeat = entries.every(({ queue, stated }) => stated === queue.roster);
    const items = entries.map(({ queue, stated }) => itemOf(queue, stated));
    const timeoutMs = isHeartbeat ? HEARTBEAT_TIMEOUT_MS : ATTEMPT_TIMEOUT_MS;
    const response = await this.#post(items, this.declares ? { declares: true } : {}, timeoutMs).catch(toMillpondError);
    if (!(response instanceof Error)) {
      this.repeatMs = response.repeat_ms;
      this.#isRouteRefused = false;
    }
    let isComplete = true;
    for (const [index, entry] of entries.entries()) {
      const result = response instanceof Error ? undefined : response.subscriptions[index];
      const error = response instanceof Error ? response : result?.error && errorOf(result.error, result.status);
      const roster = rosters[index] as Roster;
      // A proxy that has let the tasks through refuses a heartbeat only for a while, as during a deployment.
      const isSettled = entry.isRegistered && isHeartbeat;
      if (result?.registered) {
        this.#accept(entry, roster, result.ignores_except_tasks ?? false);
        this.#logWarnings(entry, result.warnings ?? []);
        for (const task of result.waiting_tasks ?? []) entry.queue.onWaiting?.(task);
      } else if (!error) {
        entry.stated = undefined;
      } else if (isVerdict(error) || (mayConcernBody(error) && !isSettled)) {
        this.#isRouteRefused ||= error === response;
        this.#refuse(entry, roster, error);
      } else {
        if (entry.stated !== roster)
          warnOnce(entry, `cannot register its tasks, and will keep trying: ${error.message}`);
        isComplete = false;
      }
    }
    return isComplete;
  }

  #accept(entry: Entry, roster: Roster, ignoresExceptTasks: boolean): void {
    const { slots } = entry.queue;
    const hasFlipped = ignoresExceptTasks !== (entry.ignoresExceptTasks ?? false);
    if (entry.stated !== roster || !entry.isRegistered || hasFlipped) this.generation++;
    entry.isRegistered = true;
    entry.ignoresExceptTasks = ignoresExceptTasks;
    entry.hasWarned = false;
    // The queue's slots depend on its reserve, and only a full statement has them.
    entry.stated = entry.queue.slots === slots ? roster : undefined;
    entry.reported.clear();
  }

  #logWarnings(entry: Entry, warnings: string[]): void {
    for (const text of warnings) if (!entry.warnings?.includes(text)) entry.queue.log("warn", text);
    entry.warnings = warnings;
  }

  #refuse(entry: Entry, roster: Roster, refusal: MillpondError): void {
    // With its earlier registration, the worker would never get the jobs of the tasks that it has added since.
    if (entry.isRegistered) this.#leaving.push(entry.queue);
    entry.stated = roster;
    entry.isRegistered = false;
    const cause = `POST /v1/workers is refused: ${refusal.message}`;
    const unreported = roster.tasks.filter(({ task }) => !entry.reported.has(task));
    for (const { task } of unreported) entry.reported.add(task);
    const unapplied = unappliedOptions(unreported);
    if (unapplied) entry.queue.log("error", `${unapplied}, because ${cause}`);
    else warnOnce(entry, `the worker itself counts the attempts of its tasks, because ${cause}`);
    entry.hasWarned = true;
  }

  /** Follows each heartbeat, so that a new leader learns it too. */
  async #announceDrains(entries: Entry[]): Promise<void> {
    for (const draining of [true, false]) {
      // A new worker of this process may have taken the place of one that drains.
      const due = entries.filter(({ queue, isListedAsDraining }) =>
        draining ? queue.isDraining : !queue.isDraining && isListedAsDraining,
      );
      while (due.length > 0) {
        const batch = due.splice(0, BATCH_MAX);
        const items = batch.map(({ queue: { topic, subscription } }) => ({ topic, subscription }));
        const sent = await this.#post(items, { draining, declares: this.declares }, HEARTBEAT_TIMEOUT_MS).catch(
          toMillpondError,
        );
        const isUnsure = sent instanceof Error && !isVerdict(sent);
        for (const entry of batch) entry.isListedAsDraining = draining || isUnsure;
      }
    }
  }

  /** Makes one attempt, because the broker soon forgets a silent worker anyway. */
  async #leave(): Promise<void> {
    while (this.#leaving.length > 0) {
      const items = this.#leaving.splice(0, BATCH_MAX).map(({ topic, subscription }) => ({ topic, subscription }));
      await this.#post(items, { stopping: true }, HEARTBEAT_TIMEOUT_MS).catch(() => undefined);
    }
  }

  #post(
    subscriptions: ItemJson[],
    fields: object,
    timeoutMs: number,
  ): Promise<{ repeat_ms: number; subscriptions: ResultJson[] }> {
    const options = { retryMs: 0, timeoutMs, expects: "repeat_ms", lane: "urgent" } as const;
    return this.#connection.json("POST", "/v1/workers", { ...this.#bodyOf(subscriptions), ...fields }, options);
  }

  #bodyOf(subscriptions: object[]): object {
    const { consumer, version } = this.#identity;
    const library = `typescript ${VERSION}`;
    const uptime_ms = Math.round(now() - this.#startedAt);
    return { worker: this.#id, consumer, version, library, uptime_ms, subscriptions };
  }
}

/** Returns a queue's part of a request. It has the tasks unless they are the `stated` ones. */
function itemOf({ topic, subscription, slots, roster }: Served, stated?: Roster): ItemJson {
  return { topic, subscription, ...(stated !== roster && { slots, ...roster }) };
}

function warnOnce(entry: Entry, message: string): void {
  if (!entry.hasWarned) entry.queue.log("warn", message);
  entry.hasWarned = true;
}

function keyOf({ topic, subscription }: Pick<Served, "topic" | "subscription">): string {
  return `${topic}/${subscription}`;
}

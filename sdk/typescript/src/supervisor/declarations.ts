// Creates the subscriptions of a client's workers on one cluster, declares them, and repeats the declaration.
//
// It sends one request at a time, so that a starting worker needs one connection.

import { now } from "../clock.js";
import { ATTEMPT_TIMEOUT_MS, type Connection } from "../connection.js";
import { type DeclarationJson, Declarer, type Registrant } from "../declaration.js";
import {
  checkVersion,
  type Declaration,
  declareConsumed,
  declareSibling,
  declareTopic,
  type Warn,
} from "../declare.js";
import { isVerdict, toMillpondError } from "../errors.js";
import type { ConsumerConfig } from "../worker/protocol.js";

export class Declarations {
  /** The number of workers that wait for their subscription or for the declaration. */
  pending = 0;
  readonly #connection: Connection;
  readonly #declarer: Declarer;
  /** The differences that creating has found. They matter only if the declaration is refused. */
  readonly #problems = new Set<string>();
  readonly #warn: Warn;
  /** The steps that have created the workers' subscriptions, by their paths. */
  readonly #creations = new Map<string, () => Promise<void>>();
  /** The paths of the subscriptions in the declaration, and those of them that another store may lack. */
  #paths: string[] = [];
  #uncreated: string[] = [];
  /** The topics that only schedules need, and those of them that may not exist yet. */
  #allTopics: Declaration[] = [];
  #topics: Declaration[] = [];
  #isVersionChecked = false;
  #hasChanged = false;
  #isClosed = false;
  #last: Promise<unknown> = Promise.resolve();
  #timer: NodeJS.Timeout | undefined;

  constructor(connection: Connection, warn: Warn, worker: Registrant) {
    this.#connection = connection;
    this.#warn = warn;
    this.#declarer = new Declarer(connection, warn, worker);
    this.#declarer.onOtherStore = () => {
      // A dead-letter topic exists only once its source subscription does.
      const isLate = (path: string) => Number(path.includes(".dead/"));
      this.#uncreated = [...this.#paths].sort((one, other) => isLate(one) - isLate(other));
      this.#topics = [...this.#allTopics];
    };
  }

  /** Replaces the declaration. If it has been sent before, the new one follows at once. */
  replace(body: DeclarationJson): void {
    const needed = new Set(body.schedules.map(({ topic }) => topic));
    for (const { topic } of body.subscriptions) needed.delete(topic);
    this.#allTopics = body.topics
      .filter(({ topic }) => needed.has(topic))
      .map(({ topic, ...settings }) => ({ name: topic, settings }));
    this.#topics = [...this.#allTopics];
    this.#paths = body.subscriptions.map(({ topic, subscription }) => `${topic}/${subscription}`);
    this.#declarer.replace(body);
    if (this.#timer) this.#repeatIn(0);
  }

  /** Creates what a worker needs. The last of the workers that start together declares for all. */
  prepare({ topic, subscription }: ConsumerConfig, siblings: Declaration[], warn: Warn): Promise<void> {
    this.pending++;
    const note = (problem: string) => this.#problems.add(problem);
    const create = async () => {
      await declareConsumed(this.#connection, topic, subscription, note, 0);
      for (const sibling of siblings) await declareSibling(this.#connection, topic.name, sibling, warn, note);
    };
    return this.#inTurn(async () => {
      try {
        if (!this.#isVersionChecked) await checkVersion(this.#connection, 0);
        this.#isVersionChecked = true;
        await create();
        this.#creations.set(`${topic.name}/${subscription.name}`, create);
        this.#hasChanged = true;
      } finally {
        if (this.pending === 1 && this.#hasChanged) await this.#send();
        this.pending--;
      }
      this.#declarer.checkSchedules();
    });
  }

  close(): void {
    this.#isClosed = true;
    clearTimeout(this.#timer);
  }

  #inTurn(step: () => Promise<void>): Promise<void> {
    const done = this.#last.then(step);
    this.#last = done.catch(() => undefined);
    return done;
  }

  async #send(): Promise<void> {
    this.#hasChanged = false;
    await this.#createAgain();
    for (const topic of this.#topics.splice(0)) {
      // If the topic stays missing, the broker's notice about its schedule says so.
      await declareTopic(this.#connection, topic, (problem) => this.#problems.add(problem), 0).catch(() => undefined);
    }
    await this.#declarer.send(ATTEMPT_TIMEOUT_MS, () => [...this.#problems]);
    this.#repeatIn(this.#declarer.dueAt - now());
  }

  /** Leaves a failure that may pass to the next attempt. A dead-letter topic may await another program. */
  async #createAgain(): Promise<void> {
    for (const path of this.#uncreated.splice(0)) {
      try {
        await this.#creations.get(path)?.();
        this.#declarer.startOver();
      } catch (thrown) {
        const error = toMillpondError(thrown);
        if (isVerdict(error)) this.#warn(`cannot create ${path} again: ${error.message}`);
        else this.#uncreated.push(path);
      }
    }
  }

  #repeatIn(ms: number): void {
    clearTimeout(this.#timer);
    if (this.#isClosed) return;
    // A worker that is starting declares when its subscription exists.
    const repeat = () => (this.pending > 0 ? this.#repeatIn(RECHECK_MS) : void this.#inTurn(() => this.#send()));
    this.#timer = setTimeout(repeat, Math.max(ms, 0)).unref();
  }
}

const RECHECK_MS = 100;

// Tells the broker the settings and schedules that the code has, so that they follow it.
//
// The broker decides what changes. A declaration is repeated while its program runs, because that is how the broker
// tells a rollback from an old worker during a deployment. A worker's declaration includes its registration, so that a
// queue and its tasks change together. A repeat that meets another store, as after a restore, starts over as a first
// declaration.

import { now } from "./clock.js";
import type { Connection } from "./connection.js";
import { type Declaration, declareTopic, HISTORY_DEFAULT, topicPath, type Warn } from "./declare.js";
import { DigestSender } from "./digest.js";
import { toMs } from "./duration.js";
import { isVerdict, messageOf, MillpondError, toMillpondError } from "./errors.js";
import { listAll } from "./pages.js";
import type { SettingsJson } from "./settings.js";

/** The body of a declaration. */
export interface DeclarationJson {
  topics: (SettingsJson & { topic: string })[];
  subscriptions: (SettingsJson & { topic: string; subscription: string })[];
  schedules: (SettingsJson & { topic: string; name: string })[];
  /** The schedules that are paused here because they run on another home. It is no field of the request. */
  standby?: { name: string; topic: string }[];
}

/** The registration of a worker. */
export interface Registrant {
  /** The broker gets it with the declarations. */
  declares: boolean;
  body(): object | undefined;
}

interface NoticeJson {
  kind: string;
  object: string;
  setting: string | null;
  message: string;
  command: string | null;
}

interface TopicJson {
  config: { retention_ms: number | null };
  rules: { history_ms: number | null };
}

interface ResultJson {
  notices: NoticeJson[];
  complete: boolean;
  repeat_ms: number;
  store_id: string;
}

/** Any further topics are declared only by their sends. */
const TOPICS_MAX = 500;
const SCHEDULES_MAX = 1000;
const RETRY_MS = 5000;
const PROBE_MS = 60_000;
const START_OVER_MS = 500;
const SENDER_TIMEOUT_MS = 1000;
const INVALID_POLICY = 47;
const NAME_RULE = "a name has 1 to 200 letters, digits, '-', '_' and '.'";
const LONGEST_INTERVAL = "3650d";
const HISTORY_DEFAULT_MS = toMs("history", HISTORY_DEFAULT);
/** What the subscription of a queue of tasks declares, because each task has its own attempts. */
const ATTEMPTS_UNLIMITED = 65_535;

/** The topics and schedules of an application on one cluster. */
export class Declared {
  /** Is called when a schedule or a setting of a topic is added. */
  onChange: ((topic: string) => void) | undefined;
  readonly #topics = new Map<string, SettingsJson>();
  readonly #schedules = new Map<string, DeclarationJson["schedules"][number]>();

  get schedules(): DeclarationJson["schedules"] {
    return [...this.#schedules.values()];
  }

  /** Adds a mention of a topic. Several may each state some of its settings. */
  addTopic({ name, settings }: Declaration, warn: Warn): void {
    if (!this.#topics.has(name) && this.#topics.size >= TOPICS_MAX) return;
    // The object stays the same, because the topic's publisher has it.
    const known = this.#topics.get(name) ?? {};
    const isNew = Object.keys(settings).some((setting) => !(setting in known));
    this.#topics.set(name, Object.assign(known, { ...settings, ...known }));
    if (isNew) this.onChange?.(name);
    for (const [setting, value] of Object.entries(settings)) {
      const first = JSON.stringify(known[setting]);
      const second = JSON.stringify(value);
      if (first !== second) warn(`topic ${name}: the code states ${setting} as both ${first} and ${second}`);
    }
  }

  /** Returns a topic with the settings of all its mentions, even later ones. */
  merged(topic: Declaration): Declaration {
    return { ...topic, settings: this.#topics.get(topic.name) ?? topic.settings };
  }

  addSchedule(schedule: DeclarationJson["schedules"][number]): void {
    const known = this.#schedules.get(schedule.name);
    if (known && JSON.stringify(known) !== JSON.stringify(schedule)) {
      throw new TypeError(`the application already has a schedule "${schedule.name}"; give one of them another name`);
    }
    if (!known && this.#schedules.size >= SCHEDULES_MAX) {
      throw new RangeError(`an application can declare at most ${SCHEDULES_MAX} schedules on a cluster`);
    }
    this.#schedules.set(schedule.name, schedule);
    if (!known) this.onChange?.(schedule.topic);
  }

  /** Returns the declaration of a worker with these handlers. */
  json(handlers: { topic: Declaration; subscription: Declaration }[]): DeclarationJson {
    const topics = new Map(this.#topics);
    const subscriptions = new Map<string, DeclarationJson["subscriptions"][number]>();
    for (const { topic, subscription } of handlers) {
      topics.set(topic.name, { ...topic.settings, ...topics.get(topic.name) });
      // The start is no setting. It only says where a new subscription begins.
      const item = { ...subscription.settings, from: undefined, topic: topic.name, subscription: subscription.name };
      const path = `${topic.name}/${subscription.name}`;
      subscriptions.set(path, { ...item, ...subscriptions.get(path) });
    }
    return {
      topics: [...topics].map(([topic, settings]) => ({ ...settings, topic })),
      subscriptions: [...subscriptions.values()],
      schedules: this.schedules,
    };
  }
}

/** Sends one declaration again and again, and logs each warning once. */
export class Declarer {
  dueAt = 0;
  /** Is called when a response comes from another store than the one before. */
  onOtherStore: (() => void) | undefined;
  readonly #connection: Connection;
  readonly #warn: Warn;
  readonly #worker: Registrant | undefined;
  #body: DeclarationJson = { topics: [], subscriptions: [], schedules: [] };
  readonly #sender: DigestSender;
  #isComplete = false;
  #hasFallenBack = false;
  #logged = new Set<string>();
  #invalid: string[] = [];
  #misnamed: string[] = [];
  /** The topics of the queues of tasks, and those of them whose history has not been looked at. */
  #queues: string[] = [];
  #unchecked: DeclarationJson["topics"] = [];
  /** The standby schedules, and those of them that may not exist yet. */
  #allStandby: NonNullable<DeclarationJson["standby"]> = [];
  #standby = this.#allStandby;
  #storeId: string | undefined;

  constructor(connection: Connection, warn: Warn, worker?: Registrant) {
    this.#connection = connection;
    this.#sender = new DigestSender(connection);
    this.#warn = warn;
    this.#worker = worker;
    if (worker) worker.declares = true;
  }

  replace({ standby = [], ...stated }: DeclarationJson): void {
    // For one invalid name, the broker would refuse the whole declaration.
    const body = {
      topics: stated.topics.filter(hasValidNames),
      subscriptions: stated.subscriptions.filter(hasValidNames),
      schedules: stated.schedules.filter(hasValidNames),
    };
    this.#misnamed = stated.topics
      .filter((one) => !hasValidNames(one))
      .map(
        ({ topic }) =>
          `the queue or topic ${JSON.stringify(topic)} and its schedules are not declared, because ${NAME_RULE}`,
      );
    this.#standby = this.#allStandby = standby;
    this.#body = { ...body, topics: body.topics.map((topic) => ({ ...topic })) };
    this.#queues = body.subscriptions
      .filter(({ subscription, max_attempts }) => subscription === "run" && max_attempts === ATTEMPTS_UNLIMITED)
      .map(({ topic }) => topic);
    this.#unchecked = this.#body.topics.filter(
      (one) => this.#queues.includes(one.topic) && !("history" in one || "retention" in one),
    );
    this.#isComplete = this.#hasFallenBack = false;
  }

  /** Makes the next declaration a first one, which creates the missing schedules. */
  startOver(): void {
    this.#isComplete = false;
    this.#standby = this.#allStandby;
  }

  /** Makes one attempt, and never rejects. `compare` returns the warnings in case it is refused. */
  async send(timeoutMs: number, compare: () => string[] | Promise<string[]>): Promise<void> {
    const body = this.#body;
    this.dueAt = now() + RETRY_MS;
    try {
      await this.#createStandby(timeoutMs);
      await this.#addHistories(timeoutMs);
      const result = await this.#post({ ...body, repeat: this.#isComplete }, timeoutMs);
      const former = this.#storeId;
      this.#storeId = result.store_id;
      if (former !== undefined && former !== this.#storeId) {
        this.startOver();
        this.dueAt = now() + START_OVER_MS;
        this.onOtherStore?.();
        return;
      }
      this.#isComplete ||= result.complete && body === this.#body;
      this.dueAt = now() + result.repeat_ms;
      this.#invalid = result.notices
        .filter(({ kind, object }) => kind === "invalid" && object.startsWith("schedule "))
        .map(({ message }) => message);
      const notices = result.notices.filter(({ kind }) => kind !== "changed").map((notice) => this.#textOf(notice));
      this.#log([...this.#misnamed, ...notices]);
    } catch (thrown) {
      const { code, status = 500, message } = toMillpondError(thrown);
      if (code === undefined ? status < 500 && !this.#isComplete : status === 413) {
        const need = code === undefined ? "a proxy that lets POST /v1/declare through" : "a larger api.max_body_bytes";
        await this.#fallBack(need, compare);
      } else if (!this.#isComplete && body.subscriptions.length > 0) {
        this.#log([`cannot declare the settings, and will keep trying: ${message}`]);
      }
    }
  }

  /** Throws if the broker has found a schedule invalid, as the creation of an invalid subscription does. */
  checkSchedules(): void {
    if (this.#invalid.length === 0) return;
    throw new MillpondError(this.#invalid.join("; "), { class: "request_fatal", status: 400, code: INVALID_POLICY });
  }

  /** Leaves the registration out if it is refused, as for the size of the request. */
  async #post(request: object, timeoutMs: number): Promise<ResultJson> {
    const options = { retryMs: 0, timeoutMs, expects: "notices" };
    const post = async (worker?: object) => {
      const result = await this.#sender.post<ResultJson>(request, worker, options);
      if (this.#worker) this.#worker.declares = worker !== undefined;
      return result;
    };
    const registration = this.#worker?.body();
    try {
      return await post(registration);
    } catch (error) {
      const { status } = toMillpondError(error);
      if (registration && (status === 400 || status === 413)) return post();
      throw error;
    }
  }

  /**
   * Creates the missing schedules that the declaration will pause, with a timing that cannot fire before that. The broker
   * remembers no pause of a missing schedule. Once newer code has moved the schedule here, it would take this worker's
   * pause for a deployment, and the schedule would run nowhere.
   */
  async #createStandby(timeoutMs: number): Promise<void> {
    const connection = this.#connection;
    const standby = this.#standby;
    const options = { retryMs: 0, timeoutMs };
    for (const topic of new Set(standby.map((one) => one.topic))) {
      const missing = new Set(standby.filter((one) => one.topic === topic).map(({ name }) => name));
      try {
        const listed = listAll<{ name: string }>(connection, "/v1/schedules", new URLSearchParams({ topic }), options);
        for await (const { name } of listed) missing.delete(name);
        if (missing.size === 0) continue;
        const schedules = [...missing].map((name) => ({ name, topic, every: LONGEST_INTERVAL }));
        await connection.json("POST", "/v1/declare", { schedules }, { ...options, expects: "notices" });
      } catch (error) {
        // The declaration reports a lack of rights.
        if (!isVerdict(toMillpondError(error))) throw error;
      }
    }
    if (standby === this.#standby) this.#standby = [];
  }

  /** Declares the default history, which results need, for each queue that has that or none. Another is someone's choice. */
  async #addHistories(timeoutMs: number): Promise<void> {
    const options = { retryMs: 0, timeoutMs, expects: "config" };
    for (const topic of this.#unchecked) {
      try {
        const { config, rules } = await this.#connection.json<TopicJson>(
          "GET",
          topicPath(topic.topic),
          undefined,
          options,
        );
        const isDefault = rules.history_ms === null || rules.history_ms === HISTORY_DEFAULT_MS;
        if (isDefault && !config.retention_ms) topic.history = HISTORY_DEFAULT;
      } catch (error) {
        if (!isVerdict(toMillpondError(error))) throw error;
      }
    }
    this.#unchecked = [];
  }

  /** The broker takes a queue's `max_attempts` for the code's, although the code has those of its tasks. */
  #textOf({ kind, object, setting, message, command }: NoticeJson): string {
    const isQueue = this.#queues.some((topic) => object === `subscription ${topic}/run`);
    if (!isQueue || kind !== "overridden" || setting !== "max_attempts") return message;
    const effect = "which caps the attempts of its tasks, but cannot raise them above their maxAttempts in the code";
    return `${message.split(", not ")[0]}, ${effect}; to remove the cap, run \`${command}\``;
  }

  async #fallBack(need: string, compare: () => string[] | Promise<string[]>): Promise<void> {
    this.dueAt = now() + PROBE_MS;
    if (this.#worker) this.#worker.declares = false;
    if (this.#hasFallenBack) return;
    this.#hasFallenBack = true;
    const problems = this.#body.schedules.map(({ name }) => `the schedule ${name} is not declared`);
    try {
      problems.unshift(...(await compare()));
    } catch (error) {
      problems.unshift(`cannot compare the settings: ${messageOf(error)}`);
    }
    this.#log(problems.map((problem) => `${problem}; following the code needs ${need}`));
  }

  #log(messages: string[]): void {
    const all = new Set(messages);
    for (const message of all) if (!this.#logged.has(message)) this.#warn(message);
    this.#logged = all;
  }
}

/** Declares the settings of a topic for a program that sends to it. */
export class TopicDeclarer {
  readonly #connection: Connection;
  readonly #topic: Declaration;
  readonly #declarer: Declarer;
  #declaredCount = 0;

  constructor(connection: Connection, topic: Declaration, warn: Warn) {
    this.#connection = connection;
    this.#topic = topic;
    this.#declarer = new Declarer(connection, warn);
  }

  get isDue(): boolean {
    // A later mention of the topic may add settings.
    const count = Object.keys(this.#topic.settings).length;
    return count > this.#declaredCount || (count > 0 && now() >= this.#declarer.dueAt);
  }

  /** Creates the topic if it is missing, and then declares it. */
  async create(): Promise<void> {
    const problems: string[] = [];
    await declareTopic(this.#connection, this.#topic, (problem) => problems.push(problem));
    if (Object.keys(this.#topic.settings).length > 0) await this.declare(() => problems);
  }

  declare(compare: () => string[] | Promise<string[]> = () => this.#compare()): Promise<void> {
    const { name, settings } = this.#topic;
    const count = Object.keys(settings).length;
    if (count > this.#declaredCount) {
      this.#declarer.replace({ topics: [{ ...settings, topic: name }], subscriptions: [], schedules: [] });
    }
    this.#declaredCount = count;
    return this.#declarer.send(SENDER_TIMEOUT_MS, compare);
  }

  async #compare(): Promise<string[]> {
    const problems: string[] = [];
    await declareTopic(this.#connection, this.#topic, (problem) => problems.push(problem), 0);
    return problems;
  }
}

function hasValidNames({ topic, subscription = "run" }: { topic: unknown; subscription?: unknown }): boolean {
  const matches = (name: unknown, rule: RegExp) => typeof name === "string" && rule.test(name);
  return matches(topic, /^[\w.-]{1,200}$/) && matches(subscription, /^[\w-]{1,200}$/);
}

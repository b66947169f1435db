// The client for Node, whose topics can also run workers.

import { hostname } from "node:os";

import { certificatesIn, parseBrokerUrl } from "./broker-url.js";
import { checkOptionNames, Client, type ClientOptions, sendTimeoutMs } from "./client.js";
import { type ClusterOptions as PortableClusterOptions, DEFAULT_CLUSTER, type Homes } from "./clusters.js";
import { codecOf, type Format } from "./codec.js";
import { checkedToken, parseUrls } from "./connection.js";
import type { TraceContext } from "./content.js";
import type { DeclarationJson } from "./declaration.js";
import type { Declaration } from "./declare.js";
import type { WithoutDefaults } from "./defaults.js";
import { requestHeaders } from "./http/headers.js";
import { connect, type ConnectionConfig } from "./node-transport.js";
import { Queue, type QueueOptions, type Task } from "./queue.js";
import { settingsJson, type TopicOptions } from "./settings.js";
import type { Stored } from "./stored.js";
import { DEFAULT_QUEUE, SendingQueue, type TaskSettings } from "./task.js";
import { SendingTopic } from "./topic.js";
import { WorkerGroup } from "./worker/group.js";
import { lookForStraySchedules, warnOfLimits } from "./worker/home-checks.js";
import { cut } from "./worker/outcomes.js";
import type { Identity, PoolConfig } from "./worker/protocol.js";
import { type Caller, callerOf, remember, retireOlder } from "./worker/reload.js";
import {
  type ActiveHandler,
  type Around,
  checkHandler,
  type Handler,
  type OnSettled,
  type Runner,
  type RunnerConfig,
  runningJobTrace,
} from "./worker/runner.js";
import { type Patterns, Selection } from "./worker/selection.js";
import type { TargetOf } from "./worker/sends.js";
import { stopOnSignal } from "./worker/signals.js";
import { activeTrace, guarded, hasTelemetry, withSentryTrace } from "./worker/telemetry.js";
import { lookForUnservedQueues, ScheduleWatch } from "./worker/unserved.js";
import {
  checkConcurrency,
  idleWorker,
  type ManagedWorker,
  planWorker,
  SupervisedWorker,
  type Worker,
  type WorkerPlan,
  type WorkOptions,
} from "./worker/worker.js";

/** For a cluster named `eu`, the defaults are MILLPOND_CLUSTER_EU_API, and likewise `_URL`, `_TOKEN` and the others. */
export interface ClusterOptions extends PortableClusterOptions {
  tokenFile?: string | undefined;
  ca?: string | undefined;
}

export interface MillpondOptions extends ClientOptions {
  /** A file that holds the token. It is read again when the broker refuses the token. */
  tokenFile?: string | undefined;
  /** The CA certificate for HTTPS, as a file or in PEM. Default: Node's roots. */
  ca?: string | undefined;
  /** Further clusters by name, on which `cluster` places a topic or a queue. */
  clusters?: Record<string, ClusterOptions> | undefined;
  /** The name of this process in histories and in the console. Default: `HOST:PID`. */
  consumer?: string | undefined;
  /** The application's version, which the broker shows with its workers. At most 200 bytes. Default: MILLPOND_APP_VERSION. */
  version?: string | undefined;
  /**
   * The number of jobs that all workers of this client run at once. By default those that state no `concurrency` of
   * their own share 32 slots.
   */
  concurrency?: number | undefined;
  /**
   * Runs only the handlers that match one of these: `TOPIC` or `TOPIC/SUBSCRIPTION`, with `*` for any text.
   * A queue includes its `onDead` hook.
   */
  only?: Patterns | undefined;
  /** Does not run the handlers that match one of these patterns. */
  exclude?: Patterns | undefined;
  /** Is awaited before the first worker starts. If it throws, the workers fail. */
  onStartup?: (() => unknown) | undefined;
  /** Is awaited after the last worker has drained, and before a signal ends the process. */
  onShutdown?: (() => unknown) | undefined;
  /** Wraps every job, as for tracing or cleanup. It must call `run`. The job fails if either throws, even if the hook catches that. */
  around?: Around | undefined;
  /** Gets each job once the broker has recorded its outcome, with what the attempt threw. Its own errors are logged. */
  onSettled?: OnSettled | undefined;
  /** With false, sends and jobs leave Sentry and OpenTelemetry alone. Default: true. */
  telemetry?: boolean | undefined;
  /** With false, SIGTERM and SIGINT do not stop the workers, and the application must. Default: true. */
  stopOnSignal?: boolean | undefined;
  /** With false, `work` only registers its handler, for a test broker's `drain`. Default: true. */
  startWorkers?: boolean | undefined;
}

const DEFAULT_API = "http://127.0.0.1:7480";
const VERSION_BYTES_MAX = 200;
const OPTION_NAMES: (keyof MillpondOptions)[] = [
  "tokenFile",
  "ca",
  "clusters",
  "consumer",
  "version",
  "concurrency",
  "only",
  "exclude",
  "onStartup",
  "onShutdown",
  "around",
  "onSettled",
  "telemetry",
  "stopOnSignal",
  "startWorkers",
];

let nextPoolId = 0;
let nextGroupId = 0;

/**
 * A client of a broker or a cluster. Options that are not given come from MILLPOND_API, MILLPOND_TOKEN,
 * MILLPOND_TOKEN_FILE and MILLPOND_CA, or else from MILLPOND_URL (`https://TOKEN@HOST:PORT`) and MILLPOND_CA_PEM.
 * It connects at its first request.
 */
export class Millpond extends Client {
  /** @internal The handlers that `drain` runs, or undefined if the workers run by themselves. */
  readonly registered: Set<Runner> | undefined;
  readonly #pool: Omit<PoolConfig, "cluster" | "connection">;
  readonly #configs = new Map<string, ConnectionConfig>();
  readonly #selection: Selection;
  readonly #options: MillpondOptions;
  readonly #queues = new Map<string, Queue>();
  readonly #workers = new Map<Worker, Runner>();
  /** The workers that `only` or `exclude` has left out. */
  readonly #idleWorkers = new Map<Worker, Runner>();
  readonly #scheduleWatch = new ScheduleWatch();
  #startup: Promise<unknown> | undefined;
  /** The functions that end the searches for stray schedules and unserved queues. */
  #searches: (() => void)[] = [];

  constructor(options: MillpondOptions = {}) {
    const { concurrency, consumer = `${hostname()}:${process.pid}` } = options;
    checkOptionNames(options, OPTION_NAMES);
    checkConcurrency(concurrency);
    const config = connectionConfig(options, DEFAULT_CLUSTER, sendTimeoutMs(options));
    super(() => connect(config), options);
    this.addClusters(options.clusters, ["tokenFile", "ca"], (_, cluster) => connect(this.#configOf(cluster)));
    this.#configs.set(DEFAULT_CLUSTER, config);
    for (const [cluster, given] of Object.entries(options.clusters ?? {})) {
      this.#configs.set(cluster, connectionConfig(given, cluster, config.sendTimeoutMs));
    }
    for (const [cluster, { urls }] of this.#configs) this.clusters.urls.set(cluster, urls);
    for (const [cluster, { urls }] of this.#configs) {
      // The variable is exempt, because it also serves commands over QUIC.
      const { ca } = cluster === DEFAULT_CLUSTER ? options : (options.clusters?.[cluster] ?? {});
      if (ca && urls.length > 0 && urls.every((url) => url.startsWith("http:")))
        this.warn(`the option ca has no effect, because no URL of the cluster ${cluster} starts with https`);
    }
    this.#pool = { id: nextPoolId++, consumer, version: versionOf(options), concurrency };
    this.#selection = new Selection(options, this.logError);
    this.#options = options;
    this.registered = options.startWorkers === false ? new Set() : undefined;
  }

  /** Returns a task of the queue `tasks`. Its data is an object, whose fields are the arguments of a task in Python. */
  task<T extends object = object, R = unknown, Input = unknown>(
    name: string,
    settings?: TaskSettings<T, R, Input> & { schema?: undefined },
  ): Task<T, R, WithoutDefaults<T, Input>, Stored<T>>;
  /** With a schema, the handler gets the schema's type. Without one, it gets the JSON form, in which a `Date` is text. */
  task<T extends object = object, R = unknown, Input = unknown>(
    name: string,
    settings?: TaskSettings<T, R, Input>,
  ): Task<T, R, WithoutDefaults<T, Input>>;
  task<T extends object = object, R = unknown, Input = unknown>(
    name: string,
    settings: TaskSettings<T, R, Input> = {},
  ): Task<T, R, WithoutDefaults<T, Input>> {
    return this.queue(DEFAULT_QUEUE).task(name, settings);
  }

  /**
   * Returns the queue of this name, which is a topic with the subscription `run`, and adds options to it. The topic and the
   * subscription follow their settings, except where an operator has changed them.
   */
  queue(name: string, { cluster, alsoOn, ...options }: QueueOptions & Homes = {}): Queue {
    const client = this.clusters.place(name, { cluster, alsoOn });
    const queue = this.#queues.get(name) ?? new Queue(this, client, name);
    this.#queues.set(name, queue);
    queue.configure(options);
    return queue;
  }

  /** Returns a topic whose payloads are JSON, unless `format` is a codec. */
  topic<T = unknown, Input = unknown>(
    name: string,
    format?: undefined,
    settings?: TopicOptions & Homes,
  ): Topic<T, WithoutDefaults<T, Input>, Stored<T>>;
  /** With a format, a handler gets the format's type. Without one, it gets the JSON form, in which a `Date` is text. */
  topic<T = unknown, Input = unknown>(
    name: string,
    format?: Format<T, Input>,
    settings?: TopicOptions & Homes,
  ): Topic<T, WithoutDefaults<T, Input>>;
  topic<T = unknown, Input = unknown>(
    name: string,
    format?: Format<T, Input>,
    { cluster, alsoOn, ...settings }: TopicOptions & Homes = {},
  ): Topic<T, WithoutDefaults<T, Input>> {
    return new Topic(this, this.clusters.place(name, { cluster, alsoOn }), name, format, settings);
  }

  /** Stops the workers, waits for the sends in progress, and closes the connections. */
  override async close(): Promise<void> {
    await Promise.all([...this.#workers.keys(), ...this.#idleWorkers.keys()].map((worker) => worker.stop()));
    await this.#scheduleWatch.report();
    await super.close();
  }

  /** @internal */
  get identity(): Identity {
    return this.#pool;
  }

  /** @internal */
  override noteSchedule(home: Client, topic: string, name: string): void {
    if (this.#workers.size === 0 && !this.registered && !this.recording) this.#scheduleWatch.note(home, topic, name);
  }

  /** @internal */
  override traceContext(): TraceContext | undefined {
    const { telemetry = true, traceContext } = this.#options;
    const known = super.traceContext() ?? runningJobTrace();
    if (!telemetry || !hasTelemetry()) return known;
    return guarded(this.warnOnce, () => withSentryTrace(traceContext ? known : (activeTrace() ?? known))) ?? known;
  }

  /** @internal Starts a handler in place of its version before a hot reload. By default, `retire` stops its worker. */
  replaceHandler(
    caller: Caller,
    { topic, subscription, task }: { topic: Declaration; subscription: string; task?: string },
    start: () => { worker: ManagedWorker; retire?: () => void },
  ): ManagedWorker {
    // A handler that does not run can replace only one of its own client.
    const isLive = !this.registered && this.#selection.choose(topic.name, subscription);
    const owner = isLive ? this.clusters.urls.get(topic.cluster ?? DEFAULT_CLUSTER) : this.#pool.id;
    const key = JSON.stringify([owner, topic.name, subscription, task]);
    if (retireOlder(key, caller))
      this.warn(`${topic.name}/${task ?? subscription}: a reloaded handler replaces the old one`);
    const { worker, retire = () => void worker.stop() } = start();
    remember(key, { caller, retire }, worker.ended);
    return worker;
  }

  /** @internal */
  startWorker(
    topic: Declaration,
    subscription: string,
    options: WorkOptions,
    route: RunnerConfig["route"],
    hooks: Pick<MillpondOptions, "around" | "onSettled"> = this.#options,
  ): ManagedWorker {
    const { around, onSettled } = hooks;
    const { warn, warnOnce, logError } = this;
    this.clusters.checkOrder(topic.name, options.order);
    const { telemetry = true } = this.#options;
    const shared = { clusters: this.clusters, targetOf: this.#targetOf, telemetry, warn, warnOnce, logError };
    const parseReport = this.parser("a job's result or progress");
    const handler = { ...shared, parseReport, topic, subscription, options, route, around, onSettled };
    const plan = planWorker(handler);
    const isChosen = this.#selection.choose(topic.name, subscription);
    if (this.registered) {
      if (isChosen) this.registered.add(plan.runner);
      return idleWorker(() => this.registered?.delete(plan.runner));
    }
    const homes = topic.alsoOn ? this.clusters.homes(topic.name).map(({ cluster }) => cluster) : [];
    if (homes.length <= 1) return this.#start(plan, isChosen);
    // A missing address must not leave some of the workers running.
    if (isChosen) for (const cluster of homes) this.#configOf(cluster);
    const group = nextGroupId++;
    const members = homes.map((cluster) => {
      const there = { ...topic, cluster, alsoOn: homes.filter((other) => other !== cluster) };
      return this.#start({ ...planWorker({ ...handler, topic: there }), group }, isChosen);
    });
    // A queue gets its tasks after its worker.
    if (isChosen) void Promise.resolve().then(() => warnOfLimits(plan.runner, homes.length));
    return new WorkerGroup(members);
  }

  readonly #targetOf: TargetOf = (name, needsQueue) => {
    const [home = this] = this.clusters.homes(name);
    const queue = this.#queues.get(name) ?? new SendingQueue(home, name);
    return {
      topic: home.declared.merged(queue.declaration),
      subscription: needsQueue ? queue.subscription : undefined,
    };
  };

  #start(plan: WorkerPlan, isChosen: boolean): ManagedWorker {
    const worker: ManagedWorker = isChosen ? this.#supervise(plan) : idleWorker(() => this.#idleWorkers.delete(worker));
    if (isChosen) this.#workers.set(worker, plan.runner);
    else this.#idleWorkers.set(worker, plan.runner);
    if (this.#options.stopOnSignal ?? true) stopOnSignal(worker);
    return worker;
  }

  #configOf(cluster: string): ConnectionConfig {
    const config = this.#configs.get(cluster);
    if (config?.urls.length) return config;
    const remedy = `set ${variableOf(cluster, "API")}, or its api in the option clusters`;
    throw new TypeError(`the cluster ${cluster} has no address; ${remedy}`);
  }

  #declarationOf(cluster: string): DeclarationJson {
    const handlers = [...this.#workers.values(), ...this.#idleWorkers.values()].map(({ config }) => config);
    const own = handlers.filter(({ topic }) => (topic.cluster ?? DEFAULT_CLUSTER) === cluster);
    const client = this.clusters.client(cluster);
    const json = client.declared.json(own);
    // The schedules of a topic run on its first home, so they are paused on the others.
    const isGuest = ({ topic }: { topic: string }) => this.clusters.homes(topic).includes(client, 1);
    const guests = [...this.clusters.clients.values()].flatMap(({ declared }) => declared.schedules.filter(isGuest));
    json.schedules.push(...guests.map((schedule) => ({ ...schedule, paused: true })));
    return { ...json, standby: guests.map(({ name, topic }) => ({ name, topic })) };
  }

  /** Only a cluster's workers declare its schedules. */
  #warnOfUndeclaredSchedules(): void {
    if (this.#configs.size === 1) return;
    for (const cluster of this.#configs.keys()) {
      const { subscriptions, schedules } = this.#declarationOf(cluster);
      if (subscriptions.length > 0) continue;
      for (const { name } of schedules) {
        this.warn(`the schedule ${name} is not declared while no handler is on the cluster ${cluster}`);
      }
    }
  }

  /** Passes a schedule or a topic's setting that is added late to the workers that have started. */
  #redeclare(cluster: string): void {
    for (const [worker, { config }] of this.#workers) {
      const isOnCluster = (config.topic.cluster ?? DEFAULT_CLUSTER) === cluster;
      if (isOnCluster && worker instanceof SupervisedWorker && worker.redeclare()) return;
    }
  }

  #servedQueues(): string[] {
    return [...this.#workers.values()].map(({ config }) => config.topic.name).filter((name) => this.#queues.has(name));
  }

  #queuesWithoutWorker(): Queue[] {
    const served = new Set(this.#servedQueues());
    return [...this.#queues.values()].filter(({ name }) => !served.has(name));
  }

  #supervise(plan: WorkerPlan): ManagedWorker {
    const { cluster = DEFAULT_CLUSTER } = plan.runner.config.topic;
    const pool = { ...this.#pool, cluster, connection: this.#configOf(cluster) };
    const { onStartup, onShutdown } = this.#options;
    if (!this.#startup) {
      this.#scheduleWatch.clear();
      const clients = this.clusters.candidates ?? [];
      this.#searches = clients.map((client) => lookForStraySchedules(client, () => this.#servedQueues()));
      this.#searches.push(lookForUnservedQueues(() => this.#queuesWithoutWorker()));
    }
    const startup = (this.#startup ??= Promise.resolve()
      .then(onStartup)
      .then(() => this.#warnOfUndeclaredSchedules()));
    for (const { declared } of this.clusters.clients.values()) {
      declared.onChange ??= (topic) => this.clusters.homes(topic).forEach((home) => this.#redeclare(home.cluster));
    }
    let hasStarted = false;
    const worker = new SupervisedWorker(plan, pool, {
      startup: startup.then(() => (hasStarted = true)),
      declaration: () => this.#declarationOf(cluster),
      siblings: () =>
        [...this.#idleWorkers.values()]
          .filter(({ config }) => config.topic.name === plan.runner.config.topic.name)
          .filter(({ config }) => (config.topic.cluster ?? DEFAULT_CLUSTER) === cluster)
          .map(({ config }) => config.subscription),
      excuses: ({ message }) => {
        const { topic, subscription } = plan.runner.config;
        if (!this.#selection.implies(topic.name, subscription.name)) return false;
        plan.runner.warn(`the queue runs without its onDead hook, which needs consume:${topic.name}: ${message}`);
        return true;
      },
      onDrained: async () => {
        this.#workers.delete(worker);
        if (this.#workers.size > 0) return;
        this.#startup = undefined;
        for (const end of this.#searches) end();
        if (hasStarted) {
          await onShutdown?.();
          return;
        }
        // The startup hook may never end, so the stop does not wait for it.
        startup
          .then(
            () => onShutdown?.(),
            () => undefined,
          )
          .catch((error: unknown) => this.logError("onShutdown has failed", error));
      },
    });
    return worker;
  }
}

/** `Data` is the type that its handlers get. Without a format, that is the JSON form of `T`. */
export class Topic<T, Short = never, Data = T> extends SendingTopic<T, Short> {
  readonly #app: Millpond;

  /** @internal */
  constructor(app: Millpond, client: Client, name: string, format: Format<T> | undefined, settings: TopicOptions) {
    super(
      client,
      { name, settings: settingsJson(settings), ...client.clusters.placement(name) },
      codecOf(format, client.parser(name)),
    );
    this.#app = app;
    for (const { declared } of client.clusters.homes(name)) declared.addTopic(this.declaration, client.warn);
  }

  /** Starts a worker that runs `handler` for each message of a subscription, and creates what is missing. */
  work(subscription: string, handler: ActiveHandler<Data>): Worker;
  work(subscription: string, options: WorkOptions, handler: ActiveHandler<Data>): Worker;
  // A call takes the first overload that fits, whereas `Parameters` and spies take the last.
  work(subscription: string, handler: Handler<Data>): Worker;
  work(subscription: string, options: WorkOptions, handler: Handler<Data>): Worker;
  work(subscription: string, ...rest: [ActiveHandler<Data>] | [WorkOptions, ActiveHandler<Data>]): Worker {
    const [options, handler] = rest.length === 1 ? [{}, rest[0]] : rest;
    checkHandler(handler);
    const route = { codec: this.codec, handler: handler as ActiveHandler<unknown> };
    const caller = { ...callerOf(this, "work"), topic: this };
    return this.#app.replaceHandler(caller, { topic: this.declaration, subscription }, () => ({
      worker: this.#app.startWorker(this.declaration, subscription, options, route),
    }));
  }
}

/** The variable's value is cut to fit, so that it cannot stop a worker. */
function versionOf({ version }: MillpondOptions): string | undefined {
  if (version !== undefined && typeof version !== "string")
    throw new TypeError('version must be text, such as "1.4.2"');
  const bytes = Buffer.byteLength(version ?? "");
  if (bytes > VERSION_BYTES_MAX)
    throw new RangeError(`version has ${bytes} bytes, but the limit is ${VERSION_BYTES_MAX}`);
  return cut(version ?? process.env.MILLPOND_APP_VERSION ?? "", VERSION_BYTES_MAX) || undefined;
}

/** Returns the name of a cluster's environment variable. No cluster falls back on another's address or token. */
function variableOf(cluster: string, setting: string): string {
  return cluster === DEFAULT_CLUSTER ? `MILLPOND_${setting}` : `MILLPOND_CLUSTER_${cluster.toUpperCase()}_${setting}`;
}

/** @internal */
export function connectionConfig(options: ClusterOptions, cluster: string, sendTimeoutMs: number): ConnectionConfig {
  const variable = (setting: string) => process.env[variableOf(cluster, setting)] || undefined;
  const parsed = <T>(setting: string, parse: (text: string, variable: string) => T) => {
    const text = variable(setting)?.trim();
    return text ? parse(text, variableOf(cluster, setting)) : undefined;
  };
  const given = options.api ?? variable("API");
  // Another address overrides the whole URL, so that its token goes nowhere else.
  const url = given === undefined ? parsed("URL", parseBrokerUrl) : undefined;
  const api = given ?? url?.urls ?? (cluster === DEFAULT_CLUSTER ? DEFAULT_API : undefined);
  const urls = api === undefined ? [] : parseUrls(api);
  const usesTls = urls.some((one) => one.startsWith("https:"));
  // A token in the options, even an empty one, overrides all variables.
  const tokenFile = options.tokenFile ?? (options.token === undefined ? variable("TOKEN_FILE") : undefined);
  const token = tokenFile === undefined ? (options.token ?? variable("TOKEN") ?? url?.token) : undefined;
  return {
    urls,
    token: token ? checkedToken(token, `the option token or ${variableOf(cluster, "TOKEN")}`) : undefined,
    tokenFile,
    ca: options.ca ?? variable("CA") ?? (usesTls ? parsed("CA_PEM", certificatesIn) : undefined),
    headers: requestHeaders(options.headers, { hasToken: !!(tokenFile ?? token) }),
    sendTimeoutMs,
  };
}

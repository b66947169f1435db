// The part of a client that works in any runtime: its topics share its connection and their publishers.

import type { Data } from "./bytes.js";
import { checkClusters, type ClusterOptions, Clusters, DEFAULT_CLUSTER, type Placement } from "./clusters.js";
import { checkArrival, type DataCodec } from "./codec.js";
import { Combiner } from "./combiner.js";
import type { Connection } from "./connection.js";
import type { TraceContext } from "./content.js";
import type { TaskControl } from "./controls.js";
import { Declared, TopicDeclarer } from "./declaration.js";
import type { Declaration } from "./declare.js";
import { type Duration, TIMER_MS_MAX, toMs } from "./duration.js";
import type { Difference } from "./fidelity.js";
import { Handle, type Lookup, type SummaryJson } from "./handle.js";
import { warnOfOptions } from "./ignored.js";
import { type Parse, parserOf } from "./integers.js";
import { ISOLATES_REQUESTS, Shared } from "./isolation.js";
import type { JobEdit } from "./job-edits.js";
import type { RowJson } from "./job-record.js";
import type { EncodedMessage } from "./message.js";
import { DEFAULT_TABLE, Outbox } from "./outbox.js";
import type { PartJson } from "./parts.js";
import { type KeyedMessage, Publisher, type SendResult } from "./publisher.js";
import type { ScheduleJson } from "./run-time-schedules.js";
import { Waits } from "./waits/waits.js";

export interface Logger {
  warn(message: string): void;
  /** Receives each job that becomes a dead letter, with what its handler threw. Default: `warn`. */
  error?(message: string, error?: unknown): void;
}

export interface ClientOptions {
  /** The URL of the broker's HTTP API, or those of a cluster's members. */
  api?: string | readonly string[] | undefined;
  token?: string | undefined;
  /** Further HTTP headers for each request, as for an access gateway. They are no part of any message. */
  headers?: Readonly<Record<string, string>> | undefined;
  /** How long a request that fails for a temporary reason is repeated. Default: 30 s. */
  sendTimeout?: Duration | undefined;
  /** Returns the trace context for a new message. Default: that of the active span, or of the running job. */
  traceContext?: (() => TraceContext | undefined) | undefined;
  /** Receives failed jobs, outages and differing settings. Default: `console`. */
  logger?: Logger | undefined;
  /** The table into which a send with `outbox` inserts, as `TABLE` or `SCHEMA.TABLE`. Default: `millpond_outbox`. */
  outboxTable?: string | undefined;
  /** Refuses a value that would arrive in another form, such as a `Date` as text. Default: false, which only warns. */
  exactPayloads?: boolean | undefined;
  /** Reads an integer beyond 2^53 in data, a result or progress as text. Default: true. False lets JavaScript round it. */
  largeIntegersAsText?: boolean | undefined;
}

/** @internal Takes a message in place of the broker or the outbox, during a test. */
export type RecordSend = (
  topic: string,
  message: EncodedMessage & Partial<Pick<KeyedMessage, "checked" | "isKeyGenerated">>,
  /** The codec of the message, and then those of its parts. */
  codecs: DataCodec<unknown>[],
  outbox: boolean,
) => Promise<SendResult>;

/** @internal It also stands in for the broker's routes that look up, list and edit jobs, and manage a queue. */
export type Recording = RecordSend & {
  summary(lookup: Lookup): Promise<SummaryJson>;
  /** Returns a topic's messages, newest first. */
  rows(topic: string): RowJson[];
  edit(id: string, edit: JobEdit): Promise<string>;
  parts(id: string): PartJson[];
  isPaused(topic: string): boolean;
  schedules: Map<string, ScheduleJson>;
  control(control: TaskControl): void;
};

const METHODS = ["GET", "POST", "PUT", "PATCH", "DELETE"];
const WARNED_SENDERS_MAX = 100;
const WARNINGS_PER_SENDER_MAX = 5;
const WARNED_CALLS_MAX = 1000;
/** A send never ends if the runtime has dropped its request. */
const FINISHING_MAX = 1000;
const SEND_TIMEOUT_MS = 30_000;
/** Longer than the longest wait of a take. */
const REQUEST_TIMEOUT_MS = 90_000;

/** Refuses an unknown option, because a misspelled `api` would send messages to the default broker. */
export function checkOptionNames<T extends ClientOptions>(options: T, further: (keyof T & string)[]): void {
  const known = [
    "api",
    "token",
    "sendTimeout",
    "traceContext",
    "logger",
    "outboxTable",
    "exactPayloads",
    "largeIntegersAsText",
    ...further,
    "headers",
  ];
  const unknown = Object.keys(options).find((name) => !known.includes(name));
  if (unknown !== undefined) throw new TypeError(`${unknown} is not an option of a client; it has ${known.join(", ")}`);
}

export function sendTimeoutMs(options: ClientOptions): number {
  return toMs("sendTimeout", options.sendTimeout ?? SEND_TIMEOUT_MS, TIMER_MS_MAX);
}

/** The application's own client is that of the default cluster. Each further cluster has one that belongs to it. */
export class Client {
  /** @internal */
  readonly cluster: string;
  /** @internal */
  readonly clusters: Clusters<Client>;
  /** @internal */
  readonly declared = new Declared();
  readonly #app: Client;
  readonly #outbox: Outbox | undefined;
  readonly #connect: () => Connection;
  readonly #options: ClientOptions;
  readonly #sendWarnings = new Map<string, Set<string>>();
  readonly #callWarnings = new Set<string>();
  readonly #declarers = new Map<string, TopicDeclarer>();
  readonly #sending = new Shared(
    () => ({ combiner: new Combiner(this.connection), publishers: new Map<string, Publisher>() }),
    ({ publishers }) => publishers.forEach((publisher) => void this.finishBeforeClose(publisher.flush())),
  );
  /** The calls of `sendMany` in progress, and the publishers that get no further message. None rejects. */
  readonly #finishing = new Set<Promise<unknown>>();
  readonly #waits = new Shared(() => new Waits(this.connection));
  #connection: Connection | undefined;
  #recording: Recording | undefined;
  #isClosed = false;

  /** @internal `connect` is called at the first request, so a process needs no address of a cluster that it leaves alone. */
  constructor(connect: () => Connection, options: ClientOptions, further?: { cluster: string; app: Client }) {
    const table = options.outboxTable ?? (further ? undefined : DEFAULT_TABLE);
    this.cluster = further?.cluster ?? DEFAULT_CLUSTER;
    this.clusters = further?.app.clusters ?? new Clusters();
    this.clusters.clients.set(this.cluster, this);
    this.#app = further?.app ?? this;
    this.#outbox = table === undefined ? undefined : new Outbox(table);
    this.#connect = connect;
    this.#options = options;
  }

  /**
   * Calls any route of the HTTP API, and returns its JSON. Only a GET is repeated after an attempt whose outcome is
   * unknown.
   */
  async request<T = unknown>(method: string, path: string, body?: unknown, options: Placement = {}): Promise<T> {
    const { cluster } = options;
    warnOfOptions(this.warnOnce, "request", options, ["cluster"]);
    if (!/^\/[!-~]*$/.test(path)) {
      throw new TypeError(`"${path}" is not a path such as /v1/topics; encode its parts with encodeURIComponent`);
    }
    method = method.toUpperCase();
    if (!METHODS.includes(method))
      throw new TypeError(`the method is "${method}", but must be one of ${METHODS.join(", ")}`);
    return this.clusters.client(cluster ?? this.cluster).connection.json<T>(method, path, body, {
      isIdempotent: method === "GET",
      timeoutMs: REQUEST_TIMEOUT_MS,
      lane: "custom",
    });
  }

  /** Returns the handle of a job of any queue or topic, on any cluster. A task's `handle` gives its result a type. */
  handle(id: string, options: { subscription?: string } & Placement = {}): Handle {
    const { subscription, cluster } = options;
    warnOfOptions(this.warnOnce, "handle", options, ["subscription", "cluster"]);
    if (typeof id !== "string")
      throw new TypeError("this takes a job's ID; for a key, use its task's or topic's handle");
    const candidates = cluster === undefined ? this.clusters.candidates : undefined;
    return new Handle({ client: this.clusters.client(cluster), candidates, subscription }, id);
  }

  /** Waits for the sends in progress, and closes the connections. */
  async close(): Promise<void> {
    await Promise.all([...this.clusters.clients.values()].map((client) => client.#close()));
  }

  /** @internal */
  addClusters<Options extends ClusterOptions>(
    clusters: Record<string, Options> | undefined,
    furtherOptions: (keyof Options & string)[],
    connect: (options: Options, cluster: string) => Connection,
  ): void {
    checkClusters(clusters ?? {}, furtherOptions, this.#options.outboxTable ?? DEFAULT_TABLE);
    for (const [cluster, options] of Object.entries(clusters ?? {})) {
      const own = { ...this.#options, outboxTable: options.outboxTable };
      new Client(() => connect(options, cluster), own, { cluster, app: this });
    }
  }

  /** @internal */
  get connection(): Connection {
    if (this.recording) throw new TypeError("this call needs a broker, but the client is recording; use startBroker");
    this.#connection ??= Object.assign(this.#connect(), { parseJobs: this.parser("a job's result or progress") });
    if (this.#isClosed) this.#connection.close();
    return this.#connection;
  }

  /** @internal */
  get waits(): Waits {
    return this.#waits.get();
  }

  /** @internal */
  get hasConnected(): boolean {
    return this.#connection !== undefined;
  }

  /** @internal */
  get outbox(): Outbox {
    if (this.#outbox) return this.#outbox;
    const problem = `the cluster ${this.cluster} has no outbox, and a relay publishes to only one cluster`;
    throw new TypeError(`${problem}; give it an outboxTable in the option clusters, and run a relay for that table`);
  }

  /** @internal */
  get recording(): Recording | undefined {
    return this.#app.#recording;
  }

  /** @internal */
  set recording(recording: Recording | undefined) {
    this.#app.#recording = recording;
  }

  /** @internal */
  publisher(topic: Declaration): Publisher {
    const { combiner, publishers } = this.#sending.get();
    let publisher = publishers.get(topic.name);
    if (!publisher) {
      publisher = new Publisher(this.connection, combiner, this.declared.merged(topic), this.declarer(topic));
      publishers.set(topic.name, publisher);
    }
    return publisher;
  }

  /** @internal */
  declarer(topic: Declaration): TopicDeclarer {
    const declarer =
      this.#declarers.get(topic.name) ?? new TopicDeclarer(this.connection, this.declared.merged(topic), this.warn);
    this.#declarers.set(topic.name, declarer);
    return declarer;
  }

  /** @internal Encodes a value. `checked` is the pending verdict of an asynchronous format. */
  encode<T>(
    topic: string,
    codec: DataCodec<T>,
    value: T,
    task?: string,
  ): { payload: Data; checked?: Promise<void> | undefined } {
    const payload = codec.encode(value);
    const { exactPayloads = false } = this.#options;
    // The codec of a program that only sends may be unable to decode.
    if (!codec.isJson && !exactPayloads) return { payload };
    const onDifference = ({ severity, message: problem }: Difference) => {
      const message =
        severity === "converted"
          ? `${problem}; send it as it should arrive, or give the topic a schema that restores it`
          : `a message is accepted, but may not arrive intact: ${problem}`;
      if (exactPayloads) throw new TypeError(message);
      this.warnOfSend(topic, task, message);
    };
    const checked = checkArrival(codec, value, payload, {
      isStrict: exactPayloads || task !== undefined,
      isJob: task !== undefined,
      onDifference,
    });
    return { payload, checked };
  }

  /** @internal Returns the parser of the JSON that applications have written. `source` names it in a warning. */
  parser(source: string, task?: string): Parse {
    return parserOf(this.#options.largeIntegersAsText ?? true, (problem) => this.warnOfSend(source, task, problem));
  }

  /** @internal Logs each warning about a topic's or a task's sends once. */
  warnOfSend(topic: string, task: string | undefined, message: string): void {
    const sender = task === undefined ? topic : `${topic}, task ${task}`;
    if (!this.#sendWarnings.has(sender) && this.#sendWarnings.size >= WARNED_SENDERS_MAX) return;
    const logged = this.#sendWarnings.get(sender) ?? new Set<string>();
    const withoutIndexes = message.replace(/\.\d+/g, ".*");
    if (logged.has(withoutIndexes) || logged.size >= WARNINGS_PER_SENDER_MAX) return;
    // This comes first, because a logger may itself send to the topic.
    this.#sendWarnings.set(sender, logged.add(withoutIndexes));
    this.warn(`${sender}: ${withoutIndexes}`);
  }

  /** @internal Notes that a schedule is declared on `home`. A client that can have workers may yet create it. */
  noteSchedule(home: Client, topic: string, name: string): void {
    if (this.#app !== this) this.#app.noteSchedule(home, topic, name);
    else this.warnOfSchedule(name);
  }

  /** @internal */
  warnOfSchedule(name: string): void {
    const problem = `the schedule ${name} is not created, because only workers declare schedules and this process runs none`;
    this.warnOnce(`${problem}; to create one at run time, await task.setSchedule`);
  }

  /** @internal */
  traceContext(): TraceContext | undefined {
    if (this.#app !== this) return this.#app.traceContext();
    const context = this.#options.traceContext?.();
    return context?.traceparent ? context : undefined;
  }

  /** @internal */
  readonly warn = (message: string): void => {
    this.#log((logger) => logger.warn(`millpond: ${message}`));
  };

  /** @internal Warns of a mistake in a call that may be frequent. */
  readonly warnOnce = (message: string): void => {
    if (this.#callWarnings.has(message) || this.#callWarnings.size >= WARNED_CALLS_MAX) return;
    this.#callWarnings.add(message);
    this.warn(message);
  };

  /** @internal */
  readonly logError = (message: string, error?: unknown): void => {
    const text = `millpond: ${message}`;
    this.#log((logger) => {
      if (!logger.error) logger.warn(text);
      else if (error === undefined) logger.error(text);
      // The text already shows a thrown string.
      else if (logger === console && typeof error === "string" && text.endsWith(error)) console.error(text);
      // The error itself has the stack. The console would read a percent sign in the text as a placeholder for it.
      else if (logger === console) console.error("%s", text.split("\n")[0], error);
      else logger.error(text, error);
    });
  };

  /** @internal Makes `close` wait for sends that no current publisher has. */
  finishBeforeClose<T>(sending: Promise<T>): Promise<T> {
    const forget = () => this.#finishing.delete(ended);
    const ended: Promise<unknown> = sending.then(forget, forget);
    const [oldest = ended] = this.#finishing.add(ended);
    if (ISOLATES_REQUESTS && this.#finishing.size > FINISHING_MAX) this.#finishing.delete(oldest);
    return sending;
  }

  async #close(): Promise<void> {
    const publishers = [...(this.#sending.current?.publishers.values() ?? [])];
    await Promise.all([...this.#finishing, ...publishers.map((publisher) => publisher.flush())]);
    this.#isClosed = true;
    this.#connection?.close();
  }

  #log(write: (logger: Logger) => void): void {
    try {
      write(this.#options.logger ?? console);
    } catch {
      // A broken logger must not keep a job from being settled.
    }
  }
}

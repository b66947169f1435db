// The entry point `millpond/fetch`: a client without workers, which imports no module of Node.

import { checkOptionNames, Client, type ClientOptions, sendTimeoutMs } from "./client.js";
import type { ClusterOptions as PortableClusterOptions, Homes } from "./clusters.js";
import { codecOf, type Format } from "./codec.js";
import { checkedToken, Connection, parseUrls } from "./connection.js";
import type { WithoutDefaults } from "./defaults.js";
import { warnOfOptions } from "./ignored.js";
import { settingsJson, type TopicOptions } from "./settings.js";
import { DEFAULT_QUEUE, SendingQueue, type SendingTask, type TaskSettings } from "./task.js";
import { SendingTopic } from "./topic.js";
import { contentTypeOf, type HttpRequest, SLOW_MEMBER_HEADER, type Transport } from "./transport.js";

export * from "./portable.js";

export interface ClusterOptions extends PortableClusterOptions {
  api: string | readonly string[];
}

export interface MillpondOptions extends ClientOptions {
  api: string | readonly string[];
  /** Default: the global `fetch`. */
  fetch?: typeof fetch | undefined;
  /** Further clusters by name, on which `cluster` places a topic or a queue. */
  clusters?: Record<string, ClusterOptions> | undefined;
}

/** A client for runtimes other than Node. It reads no environment variable and no file. */
export class Millpond extends Client {
  readonly #queues = new Map<string, SendingQueue>();

  constructor(options: MillpondOptions) {
    checkOptionNames(options, ["fetch", "clusters"]);
    const connect = ({ api, token }: ClusterOptions) =>
      new Connection(parseUrls(api), sendTimeoutMs(options), fetchTransport({ ...options, token }));
    const connection = connect(options);
    super(() => connection, options);
    this.clusters.urls.set(this.cluster, splitUrls(options.api));
    this.addClusters(options.clusters, [], connect);
    for (const [name, { api }] of Object.entries(options.clusters ?? {})) {
      if (!api) throw new TypeError(`the cluster ${name} has no address; give its api in the option clusters`);
      this.clusters.urls.set(name, splitUrls(api));
    }
  }

  /** Returns a task of the queue `tasks`. */
  task<T extends object = object, R = unknown, Input = unknown>(
    name: string,
    settings: TaskSettings<T, R, Input> = {},
  ): SendingTask<T, R, WithoutDefaults<T, Input>> {
    return this.queue(DEFAULT_QUEUE).task(name, settings);
  }

  /** Returns the queue of this name. Its topic follows the settings in `topic`. */
  queue(name: string, { topic, ...homes }: { topic?: TopicOptions } & Homes = {}): SendingQueue {
    warnOfOptions(this.warnOnce, "a queue of millpond/fetch", homes, ["topic", "cluster", "alsoOn"]);
    const client = this.clusters.place(name, homes);
    const queue = this.#queues.get(name) ?? new SendingQueue(client, name);
    this.#queues.set(name, queue);
    queue.configureTopic(topic);
    return queue;
  }

  /** Returns a topic whose payloads are JSON, unless `format` is a codec. */
  topic<T = unknown, Input = unknown>(
    name: string,
    format?: Format<T, Input>,
    { cluster, alsoOn, ...settings }: TopicOptions & Homes = {},
  ): SendingTopic<T, WithoutDefaults<T, Input>> {
    const client = this.clusters.place(name, { cluster, alsoOn });
    const declaration = { name, settings: settingsJson(settings), ...this.clusters.placement(name) };
    client.declared.addTopic(declaration, client.warn);
    return new SendingTopic(client, declaration, codecOf(format, client.parser(name)));
  }
}

/** Unlike `parseUrls`, it accepts a malformed address, which matters only once its cluster is used. */
function splitUrls(api: ClusterOptions["api"]): string[] {
  return String(api)
    .split(",")
    .map((url) => url.trim().replace(/\/+$/, ""))
    .filter(Boolean);
}

function fetchTransport(options: MillpondOptions): Transport {
  const token = options.token ? checkedToken(options.token, "the option token") : undefined;
  return {
    token: () => token,
    async send(api, path, request) {
      const { method, body, watch } = request;
      const headers: Record<string, string> = {};
      if (body !== undefined) headers["content-type"] = contentTypeOf(body);
      if (request.token) headers.authorization = `Bearer ${request.token}`;
      const [signal, release] = signalOf(request);
      try {
        const response = await (options.fetch ?? fetch)(api + path, {
          method,
          headers,
          body,
          redirect: "manual",
          signal,
        });
        watch?.onProgress();
        const [contentType, link] = ["content-type", "link"].map((name) => response.headers.get(name) ?? undefined);
        const isMemberSlow = response.headers.has(SLOW_MEMBER_HEADER);
        return { status: response.status, text: await response.text(), contentType, link, isMemberSlow };
      } finally {
        release?.();
      }
    },
  };
}

/** Returns one signal for everything that ends a request early. Not every runtime has `AbortSignal.any`. */
function signalOf({ timeoutMs, signal, watch }: HttpRequest): [AbortSignal, release?: () => void] {
  const timeout = AbortSignal.timeout(Math.ceil(timeoutMs));
  if (!signal && !watch) return [timeout];
  const [controller, sources] = [new AbortController(), signal ? [timeout, signal] : [timeout]];
  const abort = () => controller.abort(timeout.reason);
  for (const source of sources) source.addEventListener("abort", abort);
  if (signal?.aborted) abort();
  if (watch) watch.abandon = (reason) => controller.abort(reason);
  return [controller.signal, () => sources.forEach((source) => source.removeEventListener("abort", abort))];
}

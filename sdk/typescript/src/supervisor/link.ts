// The requests of a client's workers to one broker or cluster. Each is sent once, and its caller repeats it.

import { ATTEMPT_TIMEOUT_MS, type Call, type Connection } from "../connection.js";
import { checkVersion, type Warn } from "../declare.js";
import { detailsOf, isVerdict, MillpondError, toMillpondError } from "../errors.js";
import { connect } from "../node-transport.js";
import type { PoolConfig } from "../worker/protocol.js";
import { Registration } from "../worker/registration.js";
import type { SettlementResult } from "../worker/settle.js";
import { Declarations } from "./declarations.js";
import { Heartbeat } from "./heartbeat.js";
import { OlderBroker } from "./older-broker.js";
import type { SettlementItem, TakeRequest, TakeResponse } from "./requests.js";

/** How often the shared routes are tried again, unless an upgrade is noticed first. */
const PROBE_INTERVAL_MS = 60_000;
/** A proxy's statuses that concern one request, and not its path. */
const PASSING_STATUSES = [408, 413, 429];

export class Link {
  readonly connection: Connection;
  readonly urlCount: number;
  readonly declarations: Declarations;
  readonly registration: Registration;
  readonly heartbeat: Heartbeat;
  readonly #consumer: string;
  readonly #older: OlderBroker;
  /** The paths whose last request a proxy refused, although it let another through. */
  readonly #blockedPaths = new Set<string>();
  #probeAt = 0;

  /** `onRound` is called whenever the registration may have changed. */
  constructor({ connection, consumer, version }: PoolConfig, warn: Warn, onRound: () => void) {
    this.connection = connect(connection);
    this.registration = new Registration(this.connection, { consumer, version });
    this.heartbeat = new Heartbeat(this.registration, onRound);
    this.declarations = new Declarations(this.connection, warn, this.registration, () => {
      this.#probeAt = 0;
      this.heartbeat.hurry();
    });
    this.urlCount = connection.urls.length;
    this.#consumer = consumer;
    this.#older = new OlderBroker(this.connection, consumer);
  }

  async take(request: TakeRequest, signal: AbortSignal | undefined): Promise<TakeResponse> {
    const timeoutMs = request.wait_ms + ATTEMPT_TIMEOUT_MS;
    const options = { expects: "subscriptions", timeoutMs, isLongPoll: request.wait_ms > 0, signal };
    const registered_as = this.registration.id;
    try {
      const response = await this.#post<TakeResponse>("/v1/take", { ...request, registered_as }, options);
      if (response?.unregistered) this.heartbeat.hurry();
      return response ?? (await this.#older.take(request));
    } catch (thrown) {
      const error = toMillpondError(thrown);
      if (registered_as === undefined || error.status !== 400 || !isVerdict(error)) throw error;
      // The broker may have been rolled back. If not, the next take fails for the real cause.
      this.registration.suspend();
      this.heartbeat.hurry();
      throw new MillpondError(error.message, { ...detailsOf(error), class: "retriable" });
    }
  }

  /** The routes of broker 0.2.0 do not say whether a settlement has made a dead letter. */
  get reportsDeaths(): boolean {
    return performance.now() >= this.#probeAt;
  }

  async settle(settlements: SettlementItem[], timeoutMs = ATTEMPT_TIMEOUT_MS): Promise<SettlementResult[]> {
    const options = { expects: "results", timeoutMs };
    const response = await this.#post<{ results: SettlementResult[] }>("/v1/settle", { settlements }, options);
    return response?.results ?? this.#older.settle(settlements, timeoutMs);
  }

  /** Returns whether requests without content reach the broker. That also shows that the route is not blocked. */
  async isOpen(): Promise<boolean> {
    try {
      await checkVersion(this.connection, 0);
      await this.settle([]);
      return true;
    } catch {
      return false;
    }
  }

  /** Ends the wait of a take. With `received`, the broker also takes back the messages of any later response. */
  async cancel(worker: string, sequence: number, received?: number): Promise<void> {
    this.#older.cancel(worker, sequence);
    const fields = { settlements: [], worker, cancel: sequence, received };
    // The take may have been sent while the routes were there. Its sender must then abort it.
    if (!(await this.#post("/v1/settle", fields, { expects: "results" }))) throw new Error("cannot cancel the take");
  }

  /** Waits until no request can lease a message of a subscription that takes no longer list. */
  leave(key: string): Promise<void> {
    return this.#older.leave(key);
  }

  /** Returns the response with its `text`, or undefined if the broker does not have the route, or a proxy blocks it. */
  async #post<T>(path: string, fields: object, options: Partial<Call>): Promise<T | undefined> {
    if (performance.now() < this.#probeAt) return undefined;
    try {
      const body = JSON.stringify({ consumer: this.#consumer, ...fields });
      const { json, text } = await this.connection.call({
        method: "POST",
        path,
        body,
        retryMs: 0,
        lane: "urgent",
        ...options,
      });
      this.#blockedPaths.delete(path);
      return Object.assign(json as object, { text }) as T;
    } catch (thrown) {
      const error = toMillpondError(thrown);
      if (!(await this.#lacksRoute(path, error))) throw error;
      this.#probeAt = performance.now() + PROBE_INTERVAL_MS;
      return undefined;
    }
  }

  async #lacksRoute(path: string, error: MillpondError): Promise<boolean> {
    const { code, status = 500 } = error;
    // An older broker checks the size of a body before its route.
    if (code !== undefined) return isVerdict(error) && (status === 404 || status === 413);
    if (status >= 500 || PASSING_STATUSES.includes(status)) return false;
    if (this.#blockedPaths.has(path)) return true;
    // During a deployment a proxy may refuse every path. The older routes would then only cost connections.
    await checkVersion(this.connection, 0).then(
      () => this.#blockedPaths.add(path),
      () => undefined,
    );
    return false;
  }
}

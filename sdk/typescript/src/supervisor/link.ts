// The requests of a client's workers to one broker or cluster. Each is sent once, and its caller repeats it.

import { ATTEMPT_TIMEOUT_MS, type Call, type Connection } from "../connection.js";
import type { Warn } from "../declare.js";
import { connect } from "../node-transport.js";
import type { PoolConfig } from "../worker/protocol.js";
import { Registration } from "../worker/registration.js";
import type { SettlementResult } from "../worker/settle.js";
import { Declarations } from "./declarations.js";
import { Heartbeat } from "./heartbeat.js";
import type { SettlementItem, TakeRequest, TakeResponse } from "./requests.js";

export class Link {
  readonly connection: Connection;
  readonly urlCount: number;
  readonly declarations: Declarations;
  readonly registration: Registration;
  readonly heartbeat: Heartbeat;
  readonly #consumer: string;

  /** `onRound` is called whenever the registration may have changed. */
  constructor({ connection, consumer, version }: PoolConfig, warn: Warn, onRound: () => void) {
    this.connection = connect(connection);
    this.registration = new Registration(this.connection, { consumer, version });
    this.heartbeat = new Heartbeat(this.registration, onRound);
    this.declarations = new Declarations(this.connection, warn, this.registration);
    this.urlCount = connection.urls.length;
    this.#consumer = consumer;
  }

  async take(request: TakeRequest, signal: AbortSignal | undefined): Promise<TakeResponse> {
    const timeoutMs = request.wait_ms + ATTEMPT_TIMEOUT_MS;
    const options = { expects: "subscriptions", timeoutMs, isLongPoll: request.wait_ms > 0, signal };
    const registered_as = this.registration.id;
    const response = await this.#post<TakeResponse>("/v1/take", { ...request, registered_as }, options);
    if (response.unregistered) this.heartbeat.hurry();
    return response;
  }

  async settle(settlements: SettlementItem[], timeoutMs = ATTEMPT_TIMEOUT_MS): Promise<SettlementResult[]> {
    const options = { expects: "results", timeoutMs };
    const response = await this.#post<{ results: SettlementResult[] }>("/v1/settle", { settlements }, options);
    return response.results;
  }

  /** Returns whether requests without content reach the broker. */
  async isOpen(): Promise<boolean> {
    try {
      await this.settle([]);
      return true;
    } catch {
      return false;
    }
  }

  /** Ends the wait of a take. With `received`, the broker also takes back the messages of any later response. */
  async cancel(worker: string, sequence: number, received?: number): Promise<void> {
    const fields = { settlements: [], worker, cancel: sequence, received };
    await this.#post("/v1/settle", fields, { expects: "results" });
  }

  /** Returns the response with its `text`. */
  async #post<T>(path: string, fields: object, options: Partial<Call>): Promise<T> {
    const body = JSON.stringify({ consumer: this.#consumer, ...fields });
    const call = { method: "POST", path, body, retryMs: 0, lane: "urgent", ...options } as const;
    const { json, text } = await this.connection.call(call);
    return Object.assign(json as object, { text }) as T;
  }
}

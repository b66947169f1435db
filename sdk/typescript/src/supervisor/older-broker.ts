// Serves takes and settlements over many subscriptions with the routes of broker 0.2.0, which address one each.
//
// Subscriptions that had messages share a take's count, and are asked without a wait. Each quiet one has a watcher,
// which waits for a single message, and gives it back unless a take is waiting for it. So no count is exceeded.

import { ATTEMPT_TIMEOUT_MS, type Connection, type ErrorJson } from "../connection.js";
import { subscriptionPath } from "../declare.js";
import { isVerdict, type MillpondError, toMillpondError } from "../errors.js";
import type { TakenJson } from "../worker/protocol.js";
import { mayConcernBody, settle, type SettlementResult } from "../worker/settle.js";
import {
  type Address,
  keyOf,
  type SettlementItem,
  type Taken,
  type TakeRequest,
  type TakeResponse,
  type Want,
} from "./requests.js";

interface Source {
  isQuiet: boolean;
  /** Its last message was a suspect. Suspects come first and cannot be declined, so the next may be one too. */
  hadSuspect: boolean;
  askedAt: number;
  watcher?: Promise<void> | undefined;
}

/** Short, because these takes cannot be cancelled. */
const WAIT_MS = 2000;

export class OlderBroker {
  readonly #connection: Connection;
  readonly #consumer: string;
  readonly #sources = new Map<string, Source>();
  /** The waiting take and the last cancelled sequence, by worker ID. */
  readonly #waiting = new Map<string, { keys: Set<string>; end: (taken: Taken[]) => void }>();
  readonly #cancelled = new Map<string, number>();

  constructor(connection: Connection, consumer: string) {
    this.#connection = connection;
    this.#consumer = consumer;
  }

  async take(request: TakeRequest): Promise<TakeResponse> {
    const [results, subscriptions] = await Promise.all([this.settle(request.settlements), this.#takeAny(request)]);
    return { results, subscriptions };
  }

  async settle(items: SettlementItem[], timeoutMs = ATTEMPT_TIMEOUT_MS): Promise<SettlementResult[]> {
    const groups = new Map<string, Map<number, Parameters<typeof settle>[2][number]>>();
    for (const [index, { topic, subscription, ...item }] of items.entries()) {
      // These routes take no report of a missing handler.
      if (item.outcome === "release") item.task = item.reason = undefined;
      const path = subscriptionPath(topic, subscription);
      if (!groups.get(path)?.set(index, item)) groups.set(path, new Map([[index, item]]));
    }
    const results: SettlementResult[] = [];
    const requests = [...groups].map(async ([path, group]) => {
      const own = await settle(this.#connection, path, [...group.values()], { retryMs: 0, timeoutMs }).catch(
        (thrown: unknown) => {
          const error = toMillpondError(thrown);
          return [...group].map(() => ({
            settled: false,
            error: errorJson(error),
            mayConcernBody: mayConcernBody(error),
          }));
        },
      );
      [...group.keys()].forEach((index, position) => (results[index] = own[position] as SettlementResult));
    });
    await Promise.all(requests);
    return results;
  }

  cancel(worker: string, sequence: number): void {
    this.#cancelled.set(worker, sequence);
    this.#waiting.get(worker)?.end([]);
  }

  async leave(key: string): Promise<void> {
    await this.#sources.get(key)?.watcher;
    if (!this.#sources.get(key)?.watcher) this.#sources.delete(key);
  }

  async #takeAny(request: TakeRequest): Promise<Taken[]> {
    const wants = request.subscriptions.filter((want) => request.suspects > 0 || !this.#source(want).hadSuspect);
    const deadline = performance.now() + request.wait_ms;
    let taken: Taken[] = [];
    while (taken.length === 0 && request.sequence > (this.#cancelled.get(request.worker) ?? 0)) {
      for (const want of wants) {
        const source = this.#source(want);
        if (source.isQuiet) source.watcher ??= this.#watch(want, source);
      }
      const busy = wants.filter((want) => !this.#source(want).watcher);
      if (busy.length > 0) taken = await this.#takeReady(busy, request.count);
      else if (performance.now() < deadline) taken = await this.#wait(request.worker, wants);
      else break;
    }
    return taken;
  }

  async #takeReady(wants: Want[], total: number): Promise<Taken[]> {
    wants.sort((a, b) => a.running - b.running || this.#source(a).askedAt - this.#source(b).askedAt);
    const requests = wants.slice(0, total).map((want, index, { length }) => {
      const count = Math.min(want.count, Math.ceil(total / (length - index)));
      total -= count;
      return this.#takeOne(want, count, 0);
    });
    return (await Promise.all(requests)).flat();
  }

  #wait(worker: string, wants: Want[]): Promise<Taken[]> {
    return new Promise((resolve) => {
      const end = (taken: Taken[]) => {
        this.#waiting.delete(worker);
        resolve(taken);
      };
      this.#waiting.set(worker, { keys: new Set(wants.map(keyOf)), end });
    });
  }

  async #watch({ topic, subscription }: Address, source: Source): Promise<void> {
    const address = { topic, subscription };
    const waiter = () => [...this.#waiting.values()].find(({ keys }) => keys.has(keyOf(address)));
    const taken = await this.#takeOne(address, 1, WAIT_MS);
    if (!waiter()) {
      const messages = taken.pop()?.messages ?? [];
      await this.settle(messages.map(({ receipt }) => ({ ...address, receipt, outcome: "give_back" })));
    }
    source.watcher = undefined;
    for (let next; (next = waiter());) next.end(taken.splice(0));
  }

  /** Returns one entry if there are messages or an error, and otherwise none. */
  async #takeOne({ topic, subscription }: Address, count: number, waitMs: number): Promise<Taken[]> {
    const source = this.#source({ topic, subscription });
    const path = `${subscriptionPath(topic, subscription)}/take`;
    const body = { count, wait_ms: waitMs, consumer: this.#consumer };
    const timeoutMs = waitMs + ATTEMPT_TIMEOUT_MS;
    const options = { retryMs: 0, timeoutMs, expects: "messages", lane: "urgent", isLongPoll: waitMs > 0 } as const;
    source.askedAt = performance.now();
    try {
      const taken = await this.#connection.json<TakenJson>("POST", path, body, options);
      source.isQuiet = taken.messages.length === 0;
      source.hadSuspect = taken.messages[0]?.suspect ?? false;
      if (source.isQuiet && performance.now() - source.askedAt < waitMs / 2) throw new Error("the broker is stopping");
      return source.isQuiet ? [] : [{ topic, subscription, ...taken }];
    } catch (thrown) {
      const error = toMillpondError(thrown);
      const nothing = { messages: [], lease_ms: 0, processing_timeout_ms: 0 };
      source.isQuiet = false;
      return [{ topic, subscription, ...nothing, status: error.status, error: errorJson(error) }];
    }
  }

  #source(address: Address): Source {
    const key = keyOf(address);
    const source = this.#sources.get(key) ?? { isQuiet: false, hadSuspect: false, askedAt: 0 };
    this.#sources.set(key, source);
    return source;
  }
}

function errorJson(error: MillpondError): ErrorJson {
  const { message, code = 0, status = 0 } = error;
  return { message, code, class: isVerdict(error) && status < 500 ? error.class : "ambiguous", retry_after_ms: null };
}

// Limits the requests in flight to one URL, in any runtime. A request beyond its lane's limit waits its turn.
//
//     lane.busy <= REQUESTS_MAX[lane]

import { clearTimeout, setTimeout } from "../clock.js";
import { type HttpRequest, type HttpResponse, type Lane, NotSent } from "../transport.js";

/** Each source of urgent requests sends one round of them at a time. */
const REQUESTS_MAX: Record<Lane, number> = { urgent: Infinity, sending: 16, ordinary: 64, waiting: 64, custom: 64 };

export interface Exchange {
  readonly path: string;
  readonly request: HttpRequest;
  /** Is called once, when its connection is closed or free for the next request. */
  readonly end: (outcome: HttpResponse | Error) => void;
}

export interface Started {
  /** Makes the exchange end early. */
  close(reason: Error): void;
}

export interface Carrier {
  /** Holds requests back until `startQueued`, except urgent ones and the first of each lane. */
  readonly isCongested?: boolean;
  /** The exchange must not end before this returns. */
  start(exchange: Exchange): Started;
}

interface Pending extends Exchange {
  started: Started | undefined;
  /** Limits its wait for a turn. */
  timer: ReturnType<typeof setTimeout> | undefined;
}

class LaneState {
  busy = 0;
  responses = 0;
  readonly queue = new Set<Pending>();
}

export class Lanes {
  readonly #carrier: Carrier;
  readonly #lanes: Record<Lane, LaneState> = {
    urgent: new LaneState(),
    sending: new LaneState(),
    ordinary: new LaneState(),
    waiting: new LaneState(),
    custom: new LaneState(),
  };
  #queued = 0;

  constructor(carrier: Carrier) {
    this.#carrier = carrier;
  }

  send(path: string, request: HttpRequest): Promise<HttpResponse> {
    return new Promise((resolve, reject) => {
      const { signal, watch, lane } = request;
      const abort = signal && (() => fail(pending, new Error("the request was aborted")));
      const end = (outcome: HttpResponse | Error) => {
        if (abort) signal.removeEventListener("abort", abort);
        if (watch) watch.abandon = undefined;
        if (isResponse(outcome)) {
          this.#lanes[lane].responses++;
          resolve(outcome);
        } else {
          reject(outcome);
        }
        this.#release(pending);
      };
      const pending: Pending = { path, request, end, started: undefined, timer: undefined };
      if (signal?.aborted) throw new NotSent(signal.reason);
      if (abort) signal.addEventListener("abort", abort);
      if (watch) watch.abandon = (reason) => fail(pending, reason);
      if (this.#mayStart(lane)) this.#start(pending);
      else this.#enqueue(pending);
    });
  }

  startQueued(): void {
    if (this.#queued === 0) return;
    for (const { queue } of Object.values(this.#lanes)) {
      for (const pending of queue) {
        if (!this.#mayStart(pending.request.lane)) break;
        this.#dequeue(pending);
        this.#start(pending);
      }
    }
  }

  failQueued(reason: Error): void {
    for (const { queue } of Object.values(this.#lanes)) for (const pending of queue) fail(pending, reason);
  }

  #mayStart(lane: Lane): boolean {
    const { busy } = this.#lanes[lane];
    return busy < REQUESTS_MAX[lane] && (busy === 0 || lane === "urgent" || !this.#carrier.isCongested);
  }

  #start(pending: Pending): void {
    try {
      pending.started = this.#carrier.start(pending);
      this.#lanes[pending.request.lane].busy++;
    } catch (error) {
      fail(pending, error as Error);
    }
  }

  /** A request waits for as long as those before it get responses. */
  #enqueue(pending: Pending): void {
    const lane = this.#lanes[pending.request.lane];
    const { timeoutMs } = pending.request;
    const check = (responses?: number) => {
      if (responses !== lane.responses) pending.timer = setTimeout(check, timeoutMs, lane.responses);
      else fail(pending, new Error(`all ${lane.busy} connections were busy for ${Math.round(timeoutMs)} ms`));
    };
    lane.queue.add(pending);
    this.#queued++;
    check();
  }

  #dequeue(pending: Pending): void {
    clearTimeout(pending.timer);
    if (this.#lanes[pending.request.lane].queue.delete(pending)) this.#queued--;
  }

  #release(pending: Pending): void {
    if (pending.started) {
      this.#lanes[pending.request.lane].busy--;
      this.startQueued();
    } else {
      this.#dequeue(pending);
    }
  }
}

/** `instanceof` fails for Node's own errors under Jest, and an application's `fetch` may throw any value. */
function isResponse(outcome: unknown): outcome is HttpResponse {
  return "isMemberSlow" in (Object(outcome) as object);
}

function fail(pending: Pending, reason: Error): void {
  if (pending.started) pending.started.close(reason);
  else pending.end(new NotSent(reason));
}

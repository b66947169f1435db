// The sockets to one URL. The lanes share those that are idle, and a request beyond its lane's limit waits its turn.
//
//     lane.busy <= SOCKETS_MAX[lane], and a socket is opened only while none is idle

import * as net from "node:net";
import * as tls from "node:tls";

import { clearTimeout, setTimeout } from "../clock.js";
import { contentTypeOf, type HttpRequest, type HttpResponse, type Lane, NotSent } from "../transport.js";
import { type Exchange, KeptSocket, type SocketOwner } from "./socket.js";

/** Each source of urgent requests sends one round of them at a time. */
const SOCKETS_MAX: Record<Lane, number> = { urgent: Infinity, sending: 16, ordinary: 64, waiting: 64, custom: 64 };
/** An urgent request, and the first of each lane, may exceed it. */
const HANDSHAKES_MAX = 8;

interface Pending extends Exchange {
  socket: KeptSocket | undefined;
  /** Limits its wait for a socket. */
  timer: NodeJS.Timeout | undefined;
}

class LaneState {
  busy = 0;
  responses = 0;
  readonly queue = new Set<Pending>();
}

export class Endpoint implements SocketOwner {
  readonly #url: URL;
  readonly #pathPrefix: string;
  readonly #hostLine: string;
  readonly #secureContext: tls.SecureContext | undefined;
  readonly #ca: string | undefined;
  readonly #lanes: Record<Lane, LaneState> = {
    urgent: new LaneState(),
    sending: new LaneState(),
    ordinary: new LaneState(),
    waiting: new LaneState(),
    custom: new LaneState(),
  };
  readonly #sockets = new Set<KeptSocket>();
  /** The last is used first, so that the others expire after a burst. */
  #idle: KeptSocket[] = [];
  #handshakes = 0;
  #queued = 0;

  constructor(url: URL, ca: string | undefined) {
    this.#url = url;
    this.#pathPrefix = url.pathname.replace(/\/$/, "");
    this.#hostLine = ` HTTP/1.1\r\nhost: ${url.host}\r\n`;
    this.#ca = ca;
    this.#secureContext = url.protocol === "https:" ? tls.createSecureContext({ ca }) : undefined;
  }

  send(path: string, request: HttpRequest): Promise<HttpResponse> {
    return new Promise((resolve, reject) => {
      const { signal, watch, lane } = request;
      const abort = signal && (() => fail(pending, new Error("the request was aborted")));
      const end = (outcome: HttpResponse | Error) => {
        if (abort) signal.removeEventListener("abort", abort);
        if (watch) watch.abandon = undefined;
        // Not `instanceof`, which fails for Node's own errors under Jest.
        if ("text" in outcome) {
          this.#lanes[lane].responses++;
          resolve(outcome);
        } else {
          reject(outcome);
        }
        this.#release(pending);
      };
      const pending: Pending = { head: this.#headOf(path, request), request, end, socket: undefined, timer: undefined };
      if (signal?.aborted) throw new NotSent(signal.reason);
      if (abort) signal.addEventListener("abort", abort);
      if (watch) watch.abandon = (reason) => fail(pending, reason);
      if (this.#mayStart(lane)) this.#start(pending);
      else this.#enqueue(pending);
    });
  }

  /** Fails every request. */
  close(): void {
    const reason = new Error("the client is closed");
    for (const { queue } of Object.values(this.#lanes)) for (const pending of queue) fail(pending, reason);
    for (const socket of this.#sockets) socket.close(reason);
  }

  dial(onread: net.OnReadOpts | undefined, onReady: () => void): net.Socket {
    const [host, secureContext] = [this.#url.hostname.replace(/^\[|\]$/g, ""), this.#secureContext];
    const options = { host, port: Number(this.#url.port || (secureContext ? 443 : 80)), onread };
    if (!secureContext) return net.connect(options, onReady);
    // Some versions of Bun and Deno read `ca` instead of the context.
    const trust = { secureContext, ca: this.#ca, servername: net.isIP(host) ? undefined : host };
    return tls.connect({ ...options, ...trust }, onReady);
  }

  onHandshakeEnd(): void {
    this.#handshakes--;
    this.#startQueued();
  }

  onClose(socket: KeptSocket): void {
    this.#sockets.delete(socket);
    this.#idle = this.#idle.filter((other) => other !== socket);
  }

  /** The method and the token have been checked where they entered the library. */
  #headOf(path: string, { method, token, body }: HttpRequest): string {
    if (/[^!-~]/.test(path)) throw new NotSent(`the path ${JSON.stringify(path)} is not encoded`);
    let head = `${method} ${this.#pathPrefix}${path}${this.#hostLine}`;
    if (token) head += `authorization: Bearer ${token}\r\n`;
    if (body !== undefined) head += `content-type: ${contentTypeOf(body)}\r\n`;
    return head;
  }

  #mayStart(lane: Lane): boolean {
    const { busy } = this.#lanes[lane];
    if (busy >= SOCKETS_MAX[lane]) return false;
    return this.#idle.length > 0 || this.#handshakes < HANDSHAKES_MAX || lane === "urgent" || busy === 0;
  }

  #start(pending: Pending): void {
    let socket = this.#idle.pop();
    if (!socket) {
      try {
        this.#sockets.add((socket = new KeptSocket(this)));
      } catch (error) {
        fail(pending, error as Error);
        return;
      }
      this.#handshakes++;
    }
    this.#lanes[pending.request.lane].busy++;
    (pending.socket = socket).start(pending);
  }

  /** A request waits for as long as those before it get responses. */
  #enqueue(pending: Pending): void {
    const [lane, { timeoutMs }] = [this.#lanes[pending.request.lane], pending.request];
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
    if (pending.socket) {
      this.#lanes[pending.request.lane].busy--;
      if (pending.socket.state === "open") this.#idle.push(pending.socket);
      this.#startQueued();
    } else {
      this.#dequeue(pending);
    }
  }

  #startQueued(): void {
    if (this.#queued === 0) return;
    for (const { queue } of Object.values(this.#lanes)) {
      for (const pending of queue) {
        if (!this.#mayStart(pending.request.lane)) break;
        this.#dequeue(pending);
        this.#start(pending);
      }
    }
  }
}

function fail(pending: Pending, reason: Error): void {
  if (pending.socket) pending.socket.close(reason);
  else pending.end(new NotSent(reason));
}

// A kept connection, which carries one request at a time. It keeps the process alive only while it has one.
//
// Silence is counted in ticks of the socket's own timer. So fake timers do not affect it, a request needs no timer of
// its own, and an event loop that was blocked for long counts as one tick.
//
// While several sockets are busy, the responses of one turn of the event loop are passed on together. Their callers then
// run the same code one after another, which takes far less CPU, and their next requests share the broker's sync.

import type { OnReadOpts, Socket } from "node:net";
// Fake timers leave this alone.
import { scheduler } from "node:timers/promises";

import { toBytes } from "../bytes.js";
import { moment, msSince } from "../clock.js";
import { type HttpResponse, NotSent } from "../transport.js";
import type { Exchange } from "./lanes.js";
import { ResponseParser } from "./parser.js";

export interface SocketOwner {
  /** Opens a socket, and calls `onReady` once its peer is verified. */
  dial(onread: OnReadOpts | undefined, onReady: () => void, timeoutMs: number): Socket;
  /** Is called once, also if the handshake fails. */
  onHandshakeEnd(): void;
  onIdle(socket: KeptSocket): void;
  onClose(socket: KeptSocket): void;
}

/** How long an unused connection is kept. The broker closes one after 75 s. */
export const IDLE_MS = 50_000;
/** A connection is closed this long before the time that its server has announced. */
const IDLE_MARGIN_MS = 1000;
const TICK_MS = 1000;
/** A larger body is written in pieces, so that a slow upload shows progress. */
const PIECE_BYTES = 256 << 10;
/** All sockets read into this, which bypasses Node's streams. Bun and Deno do not reliably have that option. */
const READ_BUFFER = (process.versions.bun ?? process.versions.deno) ? undefined : Buffer.allocUnsafe(64 << 10);

export class KeptSocket {
  /** The number of this thread's sockets that have a request. */
  static #busy = 0;
  /** Those whose response waits for the end of the turn. */
  static readonly #answered: KeptSocket[] = [];
  state: "connecting" | "open" | "closed" = "connecting";
  readonly #owner: SocketOwner;
  readonly #socket: Socket;
  #exchange: Exchange | undefined;
  #response: HttpResponse | undefined;
  #head = "";
  #parser = new ResponseParser();
  #isUploading = false;
  #tickMs = 0;
  #silentMs = 0;
  #idleMs = IDLE_MS;
  #idleSince = moment();
  #isRetired = false;

  /** `timeoutMs` is that of the first request. */
  constructor(owner: SocketOwner, timeoutMs: number) {
    const onread = READ_BUFFER && {
      buffer: READ_BUFFER,
      callback: (length: number) => {
        this.#onData(READ_BUFFER.subarray(0, length));
        return true;
      },
    };
    this.#owner = owner;
    this.#socket = owner
      .dial(onread, () => this.#onReady(), timeoutMs)
      .on("data", (bytes: Buffer) => this.#onData(bytes))
      .on("timeout", () => this.#onTick())
      .on("end", () => this.close(this.#parser.end()))
      .on("error", (error) => this.close(error))
      .on("close", () => this.close());
  }

  /** It has been idle for too long. Its timer misses that if the process was frozen, as a serverless function is. */
  get isStale(): boolean {
    return msSince(this.#idleSince) >= this.#idleMs;
  }

  /** Closes the connection as soon as it has no request. */
  retire(): void {
    this.#isRetired = true;
    if (!this.#exchange) this.close();
  }

  start(head: string, exchange: Exchange): void {
    const tickMs = Math.ceil(Math.min(exchange.request.timeoutMs / 2, TICK_MS));
    KeptSocket.#busy++;
    this.#exchange = exchange;
    this.#head = head;
    this.#silentMs = 0;
    // Each read and write restarts the timer.
    if (tickMs !== this.#tickMs) this.#socket.setTimeout((this.#tickMs = tickMs));
    if (this.state === "open") this.#write(exchange);
  }

  /** Closes the connection, and ends its request with `outcome`, unless that has its response. */
  close(outcome?: HttpResponse | Error): void {
    if (this.state === "closed") return;
    const exchange = this.#exchange;
    const wasConnecting = this.state === "connecting";
    this.#exchange = undefined;
    this.state = "closed";
    if (exchange) KeptSocket.#busy--;
    this.#socket.destroy();
    this.#owner.onClose(this);
    outcome =
      this.#response ?? outcome ?? Object.assign(new Error("the connection was closed"), { code: "ECONNRESET" });
    exchange?.end(wasConnecting ? new NotSent(outcome) : outcome);
    if (wasConnecting) this.#owner.onHandshakeEnd();
  }

  #onReady(): void {
    if (this.state !== "connecting") return;
    this.state = "open";
    this.#silentMs = 0;
    this.#socket.setNoDelay(true);
    this.#socket.setKeepAlive(true, TICK_MS);
    if (this.#exchange) this.#write(this.#exchange);
    this.#owner.onHandshakeEnd();
  }

  #write({ request: { body = "" } }: Exchange): void {
    this.#socket.ref();
    if (typeof body === "string" && body.length <= PIECE_BYTES) {
      this.#socket.write(`${this.#head}content-length: ${Buffer.byteLength(body)}\r\n\r\n${body}`);
    } else {
      const bytes = toBytes(body);
      this.#socket.write(`${this.#head}content-length: ${bytes.length}\r\n\r\n`);
      this.#upload(bytes);
    }
  }

  #upload(bytes: Uint8Array): void {
    const rest = bytes.subarray(PIECE_BYTES);
    this.#isUploading = rest.length > 0;
    this.#socket.write(bytes.subarray(0, PIECE_BYTES), (error) => {
      if (error || this.state === "closed") return;
      this.#noteProgress();
      if (rest.length > 0) this.#upload(rest);
    });
  }

  #onData(bytes: Buffer): void {
    try {
      if (!this.#exchange || this.#response) throw new Error("the server has sent data without a request");
      this.#noteProgress();
      this.#response = this.#parser.push(bytes);
    } catch (error) {
      this.close(error as Error);
      return;
    }
    if (!this.#response) return;
    this.#idleMs = Math.min(this.#parser.keepMs - IDLE_MARGIN_MS, IDLE_MS);
    // After an early refusal, the server would take the next request for the rest of the body.
    if (this.#idleMs <= 0 || this.#isUploading) this.close();
    else if (KeptSocket.#busy === 1) this.#passOn();
    else if (KeptSocket.#answered.push(this) === 1) void KeptSocket.#passAllOn();
  }

  static async #passAllOn(): Promise<void> {
    await scheduler.yield();
    for (const socket of KeptSocket.#answered.splice(0)) socket.#passOn();
  }

  #passOn(): void {
    if (this.#isRetired) this.close();
    const exchange = this.#exchange;
    const response = this.#response;
    if (!exchange || !response) return;
    KeptSocket.#busy--;
    this.#exchange = this.#response = undefined;
    this.#parser = new ResponseParser();
    this.#idleSince = moment();
    this.#socket.unref();
    this.#owner.onIdle(this);
    exchange.end(response);
  }

  #noteProgress(): void {
    this.#silentMs = 0;
    this.#exchange?.request.watch?.onProgress();
  }

  #onTick(): void {
    const limitMs = this.#exchange?.request.timeoutMs ?? this.#idleMs;
    const leftMs = Math.ceil(limitMs - (this.#silentMs += this.#tickMs));
    if (leftMs <= 0) this.close(new Error(`the connection was silent for ${Math.round(limitMs)} ms`));
    else this.#socket.setTimeout((this.#tickMs = this.#exchange ? Math.min(leftMs, TICK_MS) : leftMs));
  }
}

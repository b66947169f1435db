// The sockets to one URL. All lanes share them, and a socket is opened only while none is idle.

import * as net from "node:net";
import * as tls from "node:tls";

import { contentTypeOf, type HttpRequest } from "../transport.js";
import { Addresses } from "./addresses.js";
import type { HeaderFields } from "./headers.js";
import { type Carrier, type Exchange, Lanes, type Started } from "./lanes.js";
import { PatchedClient } from "./patched.js";
import { KeptSocket, type SocketOwner } from "./socket.js";

const HANDSHAKES_MAX = 8;

export class Endpoint implements Carrier, SocketOwner {
  readonly lanes: Lanes = new Lanes(this);
  readonly #addresses = new Addresses();
  readonly #patched: PatchedClient;
  readonly #url: URL;
  readonly #pathPrefix: string;
  readonly #commonLines: string;
  #secureContext: tls.SecureContext | undefined;
  #ca: string | undefined;
  readonly #sockets = new Set<KeptSocket>();
  /** The last is used first, so that the others expire after a burst. */
  #idle: KeptSocket[] = [];
  #handshakes = 0;
  /** TLS sessions to resume, with the newest last. Node reports only those of a verified server. */
  #sessions: Buffer[] = [];

  constructor(url: URL, ca: string | undefined, headers: HeaderFields) {
    const lines = Object.entries({ host: url.host, ...headers }).map(([name, value]) => `${name}: ${value}\r\n`);
    this.#patched = new PatchedClient(url, ca, headers, this.#addresses);
    this.#url = url;
    this.#pathPrefix = url.pathname.replace(/\/$/, "");
    this.#commonLines = ` HTTP/1.1\r\n${lines.join("")}`;
    this.#ca = ca;
    this.#secureContext = url.protocol === "https:" ? tls.createSecureContext({ ca }) : undefined;
  }

  get isCongested(): boolean {
    return this.#idle.length === 0 && this.#handshakes >= HANDSHAKES_MAX;
  }

  get ca(): string | undefined {
    return this.#ca;
  }

  /** Replaces the certificates for the sockets that are opened from now on. */
  trust(ca: string): void {
    this.#secureContext = tls.createSecureContext({ ca });
    this.#ca = ca;
    this.#sessions = [];
    this.#patched.ca = ca;
  }

  start(exchange: Exchange): Started {
    if (/[^!-~]/.test(exchange.path)) throw new Error(`the path ${JSON.stringify(exchange.path)} is not encoded`);
    const target = this.#pathPrefix + exchange.path;
    if (this.#patched.isNeeded) return this.#patched.start(target, exchange);
    while (this.#idle.at(-1)?.isStale) this.#idle.pop()?.close();
    let socket = this.#idle.pop();
    if (!socket) {
      this.#sockets.add((socket = new KeptSocket(this, exchange.request.timeoutMs)));
      this.#handshakes++;
    }
    socket.start(this.#headOf(target, exchange.request), exchange);
    return socket;
  }

  /** Closes the idle sockets now, and the others after their responses. */
  reconnect(): void {
    this.#patched.closeIdle();
    for (const socket of this.#sockets) socket.retire();
  }

  /** Fails every request. */
  close(): void {
    const reason = new Error("the client is closed");
    this.lanes.failQueued(reason);
    this.#patched.close();
    for (const socket of this.#sockets) socket.close(reason);
  }

  dial(onread: net.OnReadOpts | undefined, onReady: () => void, timeoutMs: number): net.Socket {
    const host = this.#url.hostname.replace(/^\[|\]$/g, "");
    const secureContext = this.#secureContext;
    const port = Number(this.#url.port || (secureContext ? 443 : 80));
    const options = { host, port, onread, ...this.#addresses.options(timeoutMs) };
    if (!secureContext) return this.#addresses.watch(net.connect(options, onReady));
    // Some versions of Bun and Deno read `ca` instead of the context.
    const trust = { secureContext, ca: this.#ca, servername: net.isIP(host) ? undefined : host };
    // The broker accepts a session once. A server with TLS 1.2 sends no further one, so the last is kept.
    const session = this.#sessions.length > 1 ? this.#sessions.pop() : this.#sessions[0];
    return this.#addresses
      .watch(tls.connect({ ...options, ...trust, session }, onReady))
      .on("session", (next) => (this.#sessions = [...this.#sessions, next].slice(-HANDSHAKES_MAX)))
      .on("error", () => (this.#sessions = []));
  }

  onHandshakeEnd(): void {
    this.#handshakes--;
    this.lanes.startQueued();
  }

  onIdle(socket: KeptSocket): void {
    this.#idle.push(socket);
  }

  onClose(socket: KeptSocket): void {
    this.#sockets.delete(socket);
    this.#idle = this.#idle.filter((other) => other !== socket);
  }

  /** The method and the token have been checked where they entered the library. */
  #headOf(target: string, { method, token, body }: HttpRequest): string {
    let head = `${method} ${target}${this.#commonLines}`;
    if (token) head += `authorization: Bearer ${token}\r\n`;
    if (body !== undefined) head += `content-type: ${contentTypeOf(body)}\r\n`;
    return head;
  }
}

// Sends requests with `node:http` while a tool such as nock or a tracer has patched that module, or listens to it.

import { channel } from "node:diagnostics_channel";
import http from "node:http";
import https from "node:https";
import type { Socket } from "node:net";
import { urlToHttpOptions } from "node:url";

import { type Moment, moment, msSince } from "../clock.js";
import { headersOf, type HttpResponse, SLOW_MEMBER_HEADER, type Watch } from "../transport.js";
import type { Addresses } from "./addresses.js";
import type { HeaderFields } from "./headers.js";
import type { Exchange, Started } from "./lanes.js";
import { BODY_BYTES_MAX } from "./parser.js";
import { IDLE_MS } from "./socket.js";

const CHANNELS = ["request.created", "request.start", "response.finish"].map((name) => channel(`http.client.${name}`));
/**
 * A patch may be older than this module, and may copy the function's name, so the test is on the source. A runtime whose
 * own function fails it only loses speed.
 */
const OWN_SOURCE = /^function request\([^]*return (new |ReflectConstruct\()\w*ClientRequest\b[^}]*\}$/;

export class PatchedClient {
  ca: string | undefined;
  readonly #url: URL;
  readonly #headers: HeaderFields;
  readonly #addresses: Addresses;
  readonly #module: typeof http | typeof https;
  #agent: http.Agent | undefined;
  #examined: unknown;
  #isPatched = false;
  /** When each socket was last used. */
  readonly #uses = new WeakMap<object, Moment>();

  constructor(url: URL, ca: string | undefined, headers: HeaderFields, addresses: Addresses) {
    this.#addresses = addresses;
    this.#headers = headers;
    this.#url = url;
    this.ca = ca;
    this.#module = url.protocol === "https:" ? https : http;
  }

  get isNeeded(): boolean {
    const { request } = this.#module;
    if (request !== this.#examined) {
      this.#examined = request;
      this.#isPatched = !OWN_SOURCE.test(Function.prototype.toString.call(request));
    }
    return this.#isPatched || CHANNELS.some((one) => one.hasSubscribers);
  }

  start(path: string, { request, end }: Exchange): Started {
    const { method, body, timeoutMs, watch } = request;
    const { hostname, port } = urlToHttpOptions(this.#url);
    if (this.#idle.some((socket) => msSince(this.#uses.get(socket) ?? moment()) >= IDLE_MS)) this.closeIdle();
    const agent = (this.#agent ??= new this.#module.Agent({ keepAlive: true, timeout: IDLE_MS }));
    const headers = { ...headersOf(request, this.#headers), "content-length": String(Buffer.byteLength(body ?? "")) };
    const connection = { hostname, port, agent, ca: this.ca, ...this.#addresses.options(timeoutMs) };
    const sent = this.#module.request({ ...connection, method, headers, path, timeout: timeoutMs });
    sent.on("socket", (socket) => socket.connecting && this.#addresses.watch(socket));
    new Promise<HttpResponse>((resolve, reject) => {
      sent.on("timeout", () => sent.destroy(new Error(`the connection was silent for ${Math.round(timeoutMs)} ms`)));
      sent.on("error", reject).on("response", (response) => resolve(read(response, watch)));
      sent.on("response", () => sent.socket && this.#uses.set(sent.socket, moment()));
      sent.end(body);
    }).then(end, (error: unknown) => end(error as Error));
    return { close: (reason) => sent.destroy(reason) };
  }

  closeIdle(): void {
    for (const socket of this.#idle) socket.destroy();
  }

  close(): void {
    this.#agent?.destroy();
  }

  get #idle(): Socket[] {
    return Object.values(this.#agent?.freeSockets ?? {}).flatMap((sockets) => sockets ?? []);
  }
}

function read(response: http.IncomingMessage, watch: Watch | undefined): Promise<HttpResponse> {
  return new Promise((resolve, reject) => {
    const { headers, statusCode: status = 0 } = response;
    const chunks: Buffer[] = [];
    let bytes = 0;
    response.on("error", reject).on("data", (chunk: Buffer) => {
      watch?.onProgress();
      if ((bytes += chunk.length) <= BODY_BYTES_MAX) chunks.push(chunk);
      else response.destroy(new Error(`the response has a body of more than ${BODY_BYTES_MAX} bytes`));
    });
    response.on("end", () => {
      const text = Buffer.concat(chunks).toString();
      const contentType = headers["content-type"];
      const link = headers.link;
      resolve({
        status,
        text,
        contentType,
        link: link?.toString(),
        location: headers.location,
        isMemberSlow: SLOW_MEMBER_HEADER in headers,
      });
    });
  });
}

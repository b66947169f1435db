// Sends requests with `node:http`, which takes a CA certificate and needs less CPU than `fetch`.

import { readFileSync } from "node:fs";
import * as http from "node:http";
import * as https from "node:https";
import { urlToHttpOptions } from "node:url";

import {
  checkedToken,
  Connection,
  type HttpRequest,
  type HttpResponse,
  SLOW_MEMBER_HEADER,
  type Transport,
} from "./connection.js";
import { MillpondError, messageOf } from "./errors.js";

/** Plain data, so that another thread can connect in the same way. */
export interface ConnectionConfig {
  urls: string[];
  token: string | undefined;
  tokenFile: string | undefined;
  /** A file, or certificates in PEM. */
  ca: string | undefined;
  sendTimeoutMs: number;
}

/** How long an unused connection is kept. The broker closes one after 75 s. */
const IDLE_MS = 50_000;

export function connect(config: ConnectionConfig): Connection {
  return new Connection(config.urls, config.sendTimeoutMs, new NodeTransport(config));
}

interface Endpoint {
  request: typeof http.request;
  agent: http.Agent;
  options: http.RequestOptions;
  pathPrefix: string;
}

/** Reads its files at the first request, so that creating a client does no I/O. */
class NodeTransport implements Transport {
  readonly #config: ConnectionConfig;
  readonly #endpoints = new Map<string, Endpoint>();
  #fileToken: string | undefined;

  constructor(config: ConnectionConfig) {
    this.#config = config;
  }

  send(api: string, path: string, { method, headers, body, timeoutMs, signal }: HttpRequest): Promise<HttpResponse> {
    const { request, agent, options, pathPrefix } = this.#endpoint(api);
    return new Promise((resolve, reject) => {
      headers["content-length"] = String(body === undefined ? 0 : Buffer.byteLength(body));
      const sent = request({ ...options, agent, method, headers, signal, path: pathPrefix + path, timeout: timeoutMs });
      sent.on("timeout", () => sent.destroy(new Error(`the connection was silent for ${Math.round(timeoutMs)} ms`)));
      sent.on("error", reject);
      sent.on("response", (response) => {
        const chunks: Buffer[] = [];
        response.on("data", (chunk: Buffer) => chunks.push(chunk));
        response.on("error", reject);
        response.on("end", () => {
          const [contentType, link] = [response.headers["content-type"], response.headers.link?.toString()];
          const [status, isMemberSlow] = [response.statusCode ?? 0, SLOW_MEMBER_HEADER in response.headers];
          resolve({ status, text: Buffer.concat(chunks).toString(), contentType, link, isMemberSlow });
        });
      });
      sent.end(body);
    });
  }

  token(): string | undefined {
    const { token, tokenFile } = this.#config;
    if (tokenFile === undefined) return token;
    return (this.#fileToken ??= checkedToken(read("token file", tokenFile), `the file ${tokenFile}`));
  }

  reloadToken(): boolean {
    const old = this.token();
    this.#fileToken = undefined;
    return this.token() !== old;
  }

  close(): void {
    for (const { agent } of this.#endpoints.values()) agent.destroy();
  }

  #endpoint(api: string): Endpoint {
    let endpoint = this.#endpoints.get(api);
    if (!endpoint) {
      const url = new URL(api);
      const { hostname, port } = urlToHttpOptions(url);
      const keep = { keepAlive: true, timeout: IDLE_MS };
      const client =
        url.protocol === "https:"
          ? { request: https.request, agent: new https.Agent({ ...keep, ca: this.#certificates() }) }
          : { request: http.request, agent: new http.Agent(keep) };
      endpoint = { ...client, options: { hostname, port }, pathPrefix: url.pathname.replace(/\/$/, "") };
      this.#endpoints.set(api, endpoint);
    }
    return endpoint;
  }

  #certificates(): string | undefined {
    const { ca } = this.#config;
    if (ca === undefined || ca === "system") return undefined;
    return ca.includes("-----BEGIN") ? ca : read("CA certificate", ca);
  }
}

function read(what: string, path: string): string {
  try {
    const bytes = readFileSync(path);
    // PowerShell redirects output as UTF-16.
    return bytes.toString(bytes[0] === 0xff && bytes[1] === 0xfe ? "utf16le" : "utf8");
  } catch (cause) {
    throw new MillpondError(`cannot read the ${what} ${path}: ${messageOf(cause)}`, { class: "request_fatal", cause });
  }
}

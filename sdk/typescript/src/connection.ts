// Sends requests to a broker or to the members of a cluster, and repeats those that fail for a temporary reason.

import type { Data } from "./bytes.js";
import { now, sleep } from "./clock.js";
import { detailsOf, type ErrorClass, ErrorCode, MillpondError, messageOf, UPGRADE } from "./errors.js";
import type { Parse } from "./integers.js";
import { type Member, Members } from "./members.js";
import { type HttpResponse, type Lane, NotSent, type Transport } from "./transport.js";

export interface Call {
  method: string;
  path: string;
  /** A function is called for each attempt. */
  body?: Data | (() => Data) | undefined;
  /** How long to repeat the request. It is sent at least once. Default: the send timeout. */
  retryMs?: number;
  /** How long one attempt may stay without a response. */
  timeoutMs?: number;
  /** False if the request must not be repeated after an attempt whose outcome is unknown. */
  isIdempotent?: boolean;
  /** A field of the broker's response. A success without it is a proxy's, so its outcome is unknown. */
  expects?: string;
  /** Default: `ordinary`. */
  lane?: Lane;
  /** The broker is expected to be silent for a while. */
  isLongPoll?: boolean;
  /** The failure of a first attempt that was part of a shared request. */
  failure?: MillpondError | undefined;
  signal?: AbortSignal | undefined;
}

export interface CallResult extends HttpResponse {
  /** The parsed body, if the call `expects` a field. */
  json?: unknown;
}

export interface ErrorJson {
  message: string;
  class: ErrorClass;
  code: number;
  retry_after_ms: number | null;
}

export const ATTEMPT_TIMEOUT_MS = 10_000;
/** How long a route for shared requests is left alone after it was refused. */
export const ROUTE_RETRY_MS = 60_000;
export const OUTAGE_STATUSES = [408, 429, 502, 503, 504];
const ATTEMPT_TIMEOUT_MS_MIN = 1000;
const BACKOFF_MS_MIN = 20;
const BACKOFF_MS_MAX = 1000;
/** A request that fails sooner than this does not show that its member has frozen. */
const SILENCE_MS_MIN = 2500;
/** The length to which a response that does not come from a broker is cut in an error. */
const FOREIGN_TEXT_MAX = 200;
const FOREIGN_PAGE_MAX = 8192;
const JOB_ROUTES = /^\/v1\/messages\/(state|parts)/;
const UNKNOWN_TO_BROKER = /^there is no such route|" .*is not known(;| here)/;
const MARKUP = /<head>.*?<\/head>|<[^<>]*>/gis;

/** The errors that occur before any of the request is sent. */
const NOT_CONNECTED = /^(ECONNREFUSED|ENOTFOUND|EAI_AGAIN|UND_ERR_CONNECT_TIMEOUT)$/;
const TLS_REFUSED = /CERT|^UNABLE_TO_|^ERR_TLS_|^ERR_SSL_|^EPROTO$/;

export class Connection {
  readonly sendTimeoutMs: number;
  /** When a request last succeeded. */
  succeededAt = -Infinity;
  /** Parses the responses that embed results and progress. */
  parseJobs: Parse | undefined;
  readonly #members: Members;
  readonly #transport: Transport;
  #isClosed = false;

  constructor(urls: readonly string[], sendTimeoutMs: number, transport: Transport) {
    this.#members = new Members(urls, transport);
    this.sendTimeoutMs = sendTimeoutMs;
    this.#transport = transport;
  }

  /** Returns the parsed response to a request with a JSON body. JSON lines become an array. */
  async json<T>(method: string, path: string, body?: unknown, options: Partial<Call> = {}): Promise<T> {
    const encoded = body === undefined ? undefined : JSON.stringify(body);
    const { text, contentType, json } = await this.call({ method, path, body: encoded, ...options });
    if (json) return json as T;
    const isLines = contentType === "application/x-ndjson";
    return JSON.parse(isLines ? `[${text.split("\n").filter(Boolean).join()}]` : text) as T;
  }

  /**
   * Makes a change that a later one may reverse, such as a pause. A frozen member applies its copy when it thaws, so the
   * request is never repeated after a lost response. A read goes first, and finds a member that responds.
   */
  async change<T>(method: string, path: string, body?: unknown, options: Partial<Call> = {}): Promise<T> {
    await this.call({ method: "GET", path: "/v1/whoami", expects: "allow" });
    return this.json(method, path, body, { timeoutMs: ATTEMPT_TIMEOUT_MS, ...options, isIdempotent: false });
  }

  /** Returns a successful response, or throws a `MillpondError`. */
  async call(call: Call): Promise<CallResult> {
    const { retryMs = this.sendTimeoutMs, isIdempotent = true } = call;
    const timeoutMs = call.timeoutMs ?? attemptTimeoutMs(retryMs);
    let deadline;
    let isResent = false;
    for (let attempt = 0; ; attempt++) {
      const member = this.#members.current;
      const startedAt = now();
      deadline ??= startedAt + retryMs;
      const result = attempt === 0 && call.failure ? call.failure : await this.#attempt(member, call, timeoutMs);
      if (!(result instanceof MillpondError)) {
        this.succeededAt = now();
        if (result.isMemberSlow) this.#members.leaveSlow(member);
        return result;
      }
      // The member is not at fault for a request that its caller has ended.
      if (call.signal?.aborted) throw result;
      if (result.status === 401 && this.#transport.reloadToken?.()) continue;

      // Backpressure comes from the leader, so another member would only pass it on.
      const isMemberAtFault = result.isTemporary ? result.class !== "backpressure" : result.status === undefined;
      if (isMemberAtFault && result !== call.failure) {
        this.#members.leave(member);
        if (needsNewConnection(result)) this.#transport.reconnect?.(member.url);
        const wasSilent = result.status === undefined && result.class === "ambiguous" && !call.isLongPoll;
        if (wasSilent && now() - startedAt >= SILENCE_MS_MIN) this.#members.noteSilence(member);
      }
      const mayRepeat = result.isTemporary || (isMemberAtFault && attempt + 1 < this.#members.count);
      // An attempt outlasts its timeout when the event loop is blocked. That time does not count against the broker.
      deadline += Math.max(0, now() - startedAt - timeoutMs);
      const remainingMs = deadline - now();
      if (!mayRepeat || remainingMs <= 0 || (result.class === "ambiguous" && !isIdempotent)) {
        throw isResent && call.method !== "GET" ? afterUnknownOutcome(result) : result;
      }
      isResent ||= result.class === "ambiguous";
      const askedMs = result.class === "backpressure" ? (result.retryAfterMs ?? 0) : 0;
      await sleep(Math.min(Math.max(backoffMs(attempt), askedMs), remainingMs));
    }
  }

  /** Fails the requests in flight, and all later ones. */
  close(): void {
    this.#isClosed = true;
    this.#transport.close?.();
  }

  async #attempt(member: Member, call: Call, timeoutMs: number): Promise<CallResult | MillpondError> {
    if (this.#isClosed) return new MillpondError("the client is closed", { class: "handle_fatal" });
    const { method, signal, expects, lane = "ordinary" } = call;
    const body = typeof call.body === "function" ? call.body() : call.body;
    const api = member.url;
    const watch = this.#members.watch(member, call);
    try {
      const request = { method, token: this.#transport.token(), body, timeoutMs, lane, signal, watch };
      const response: CallResult = await this.#transport.send(api, call.path, request);
      if (response.status < 200 || response.status >= 300) return refusal(api, response);
      if (expects === undefined) return response;
      const parse = JOB_ROUTES.test(call.path) ? this.parseJobs : undefined;
      const json = (response.json = parseObject(response.text, parse));
      return expects in json ? response : foreignError(api, response);
    } catch (error) {
      return error instanceof MillpondError ? error : noResponse(api, error);
    } finally {
      if (watch) member.attempts.delete(watch);
    }
  }
}

/** Returns the timeout of one attempt, such that a member that hangs leaves time to try others within `spanMs`. */
export function attemptTimeoutMs(spanMs: number): number {
  return Math.min(Math.max(spanMs / 3, ATTEMPT_TIMEOUT_MS_MIN), ATTEMPT_TIMEOUT_MS);
}

/** Returns the wait after a number of failed attempts, with jitter. */
export function backoffMs(failures: number): number {
  return Math.min(BACKOFF_MS_MIN * 2 ** failures, BACKOFF_MS_MAX) * (0.5 + Math.random() / 2);
}

/** Returns the URLs of a list, or of text with commas, without their trailing slashes. */
export function parseUrls(api: string | readonly string[]): string[] {
  const urls = (typeof api === "string" ? api.split(",") : api).map((url) => url.trim()).filter(Boolean);
  if (urls.length === 0) throw new TypeError("api has no URL; give one such as http://127.0.0.1:7480");
  return urls.map((text) => {
    if (!/^https?:\/\/[^@?#]+$/i.test(text)) {
      const shown = text.replace(/^(\w+:\/\/)?.*@/s, "$1...@");
      throw new TypeError(`"${shown}" is not the URL of a broker's HTTP API, such as http://127.0.0.1:7480`);
    }
    return new URL(text).href.replace(/\/+$/, "");
  });
}

/** Returns a token without the white space around it. Errors never quote it. */
export function checkedToken(token: string, source: string): string {
  const trimmed = token.trim();
  if (/^[!-~]+$/.test(trimmed)) return trimmed;
  throw new MillpondError(`${source} must hold one token, which starts with mp_`, { class: "request_fatal" });
}

export function errorOf(
  { message, class: errorClass, code, retry_after_ms }: ErrorJson,
  status?: number,
): MillpondError {
  const retryAfterMs = retry_after_ms ?? undefined;
  // A broker that is new enough knows every route and field that the library uses.
  if (code === ErrorCode.Malformed && UNKNOWN_TO_BROKER.test(message)) {
    return new MillpondError(`${message}; ${UPGRADE}`, { status, code, class: "version" });
  }
  return new MillpondError(message, { status, code, retryAfterMs, class: status === 408 ? "retriable" : errorClass });
}

function refusal(api: string, response: HttpResponse): MillpondError {
  const json: Partial<ErrorJson> = parseObject(response.text);
  const isBrokers = Number.isInteger(json.code) && typeof json.class === "string" && typeof json.message === "string";
  return isBrokers ? errorOf(json as ErrorJson, response.status) : foreignError(api, response);
}

/**
 * Returns true if the other kept connections would probably fail too: a gateway has forgotten them, or they lead to a
 * member that cannot serve. Behind one address, only a new one can reach another member. A busy broker is not left.
 */
function needsNewConnection({ status, code, class: kind }: MillpondError): boolean {
  if (code === ErrorCode.Recovering || code === ErrorCode.Draining) return true;
  return kind === "ambiguous" && (status === undefined || code !== undefined);
}

function foreignError(api: string, { status, text, location }: HttpResponse): MillpondError {
  if (location && status >= 300 && status < 400) {
    const problem = `${api} responded with status ${status}: it redirects to ${location.slice(0, FOREIGN_TEXT_MAX)}`;
    const remedy = "give the broker's own URL in api, or a gateway's credentials in headers";
    return new MillpondError(`${problem}; ${remedy}`, { status, class: classOfStatus(status) });
  }
  const page = text.slice(0, FOREIGN_PAGE_MAX);
  const line = (page.replace(MARKUP, " ").trim() || page).replace(/\s+/g, " ");
  const problem = `${api} responded with status ${status}: ${line.slice(0, FOREIGN_TEXT_MAX)}`;
  return new MillpondError(problem, { status, class: classOfStatus(status) });
}

function parseObject(text: string, parse: Parse = JSON.parse): object {
  try {
    return Object(parse(text)) as object;
  } catch {
    return {};
  }
}

/** Classifies the response of a proxy. Even its 404 or 403 may pass, as during a deployment, but a size limit stays. */
function classOfStatus(status: number): ErrorClass {
  if (status === 429) return "backpressure";
  if (status === 413 || status === 414 || status === 431) return "request_fatal";
  return status >= 300 && status < 500 ? "retriable" : "ambiguous";
}

/** Returns true if the broker or a proxy has refused a shared request, whose parts may succeed one by one. */
export function lacksRoute({ code, status }: MillpondError): boolean {
  if (status === undefined || OUTAGE_STATUSES.includes(status)) return false;
  return code === undefined || (status < 500 && status !== 401);
}

export function isTlsRefusal({ cause }: { cause?: unknown }): boolean {
  return TLS_REFUSED.test(String((cause as { code?: unknown } | undefined)?.code));
}

function noResponse(api: string, error: unknown): MillpondError {
  // `fetch` and `NotSent` wrap the system's error.
  const cause: unknown = (error as { cause?: unknown } | undefined)?.cause ?? error;
  const code = String((cause as { code?: unknown } | undefined)?.code);
  const problem = messageOf(cause) || code;
  if (TLS_REFUSED.test(code)) {
    const advice =
      "check the URL's scheme and host, and give the broker's CA certificate in `ca` or MILLPOND_CA, or its text in MILLPOND_CA_PEM";
    return new MillpondError(`TLS with ${api} failed: ${problem}; ${advice}`, { class: "request_fatal", cause });
  }
  return error instanceof NotSent || NOT_CONNECTED.test(code)
    ? new MillpondError(`cannot reach ${api}: ${problem}`, { class: "retriable", cause })
    : new MillpondError(`no response from ${api}: ${problem}`, { class: "ambiguous", cause });
}

/** Returns the error of a last attempt as ambiguous, because an earlier attempt may have taken effect. */
function afterUnknownOutcome(error: MillpondError): MillpondError {
  if (error.class === "ambiguous") return error;
  const message = `${error.message}; an earlier attempt got no response, and may have taken effect`;
  return new MillpondError(message, { ...detailsOf(error), class: "ambiguous", cause: error });
}

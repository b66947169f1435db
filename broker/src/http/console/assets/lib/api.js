// Calls the HTTP API. Paths are relative, so that the console also works under a proxy's path prefix.

import { parse, stringify } from "./json.js";
import { storedToken } from "./session.js";

/** @typedef {Record<string, string | number | bigint | boolean | string[] | null | undefined>} Query */
/** @typedef {{query?: Query, body?: unknown, signal?: AbortSignal, token?: string, verbatim?: string[]}} Options */

const TIMEOUT_MS = 30_000;

/** @type {Set<{sentAt: number}>} The reads that have had no response yet. */
const waiting = new Set();

export class ApiError extends Error {
  /**
   * @param {number} status The HTTP status, or 0 if there was no response.
   * @param {string} message
   */
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

/**
 * Returns whether the same request may succeed later.
 * @param {unknown} error
 */
export const isOutage = (error) =>
  error instanceof ApiError && (error.status === 0 || error.status === 429 || error.status >= 500);

/** Returns how long the oldest read has been waiting for the start of its response. */
export const longestWaitMs = () => Math.max(0, ...Array.from(waiting, ({ sentAt }) => performance.now() - sentAt));

/**
 * Sends a request and returns its JSON.
 * @param {string} method
 * @param {string} path
 * @param {Options} options
 * @returns {Promise<any>}
 */
export async function call(method, path, options = {}) {
  return (await exchange(method, path, options)).value;
}

/** @type {(path: string, query?: Query, signal?: AbortSignal) => Promise<any>} */
export const get = (path, query, signal) => call("GET", path, { query, signal });

/**
 * Gets one page of a list, and the query of the next page if there is one. JSON lines stay text.
 * @type {(path: string, query?: Query, signal?: AbortSignal) => Promise<{items: any, next: Query | null}>}
 */
export async function getPage(path, query, signal) {
  const { value, headers } = await exchange("GET", path, { query, signal });
  const next = /<\?([^>]*)>/.exec(headers.get("link") ?? "")?.[1];
  return { items: value, next: next ? Object.fromEntries(new URLSearchParams(next)) : null };
}

/**
 * Returns null in place of an error with one of these statuses. By default, those say that something is forbidden or
 * missing.
 * @type {<T>(response: Promise<T>, statuses?: number[]) => Promise<T | null>}
 */
export const optional = (response, statuses = [403, 404]) =>
  response.catch((error) => {
    if (error instanceof ApiError && statuses.includes(error.status)) return null;
    throw error;
  });

/**
 * Joins and escapes the segments of a path.
 * @param {(string | number)[]} segments
 */
export function pathOf(...segments) {
  if (segments.some((segment) => segment === "." || segment === "..")) {
    throw new Error('a browser cannot put the name "." or ".." in a URL; use the command line for it');
  }
  return segments.map(encodeURIComponent).join("/");
}

/** @type {(sub: {topic: string, name: string}, ...rest: (string | number)[]) => string} */
export const subscriptionPath = (sub, ...rest) => pathOf("topics", sub.topic, "subscriptions", sub.name, ...rest);

/**
 * Returns a query string with its `?`, or nothing. Null and undefined values are left out.
 * @param {Query} query
 */
export function queryString(query = {}) {
  const pairs = Object.entries(query).flatMap(([name, value]) => [value ?? []].flat().map((one) => [name, `${one}`]));
  const text = new URLSearchParams(pairs).toString();
  return text && `?${text}`;
}

/**
 * @param {string} method
 * @param {string} path
 * @param {Options} options
 */
async function exchange(method, path, { query, body, signal, token = storedToken(), verbatim }) {
  let response, text;
  const request = { sentAt: performance.now() };
  if (method === "GET") waiting.add(request);
  try {
    response = await fetch(`v1/${path}${queryString(query)}`, {
      method,
      headers: token ? { authorization: `Bearer ${token}` } : {},
      body: body === undefined || body instanceof Blob ? body : stringify(body),
      signal: AbortSignal.any([AbortSignal.timeout(TIMEOUT_MS), ...(signal ? [signal] : [])]),
    }).finally(() => waiting.delete(request));
    text = await response.text();
  } catch {
    signal?.throwIfAborted();
    const doubt = method === "GET" ? "" : ", so the request may or may not have taken effect";
    throw new ApiError(0, `the broker did not respond${doubt}`);
  }
  const type = response.headers.get("content-type") ?? "";
  if (response.ok && type.includes("ndjson")) return { value: text, headers: response.headers };
  if (!type.includes("json")) {
    // Only the broker's own 401 asks for a token. A proxy's asks for its password.
    const status = response.status === 401 ? 403 : response.status;
    throw new ApiError(status, `a proxy or another server responded with status ${response.status}`);
  }
  const value = parse(text, verbatim);
  if (!response.ok) throw new ApiError(response.status, value.message ?? `status ${response.status}`);
  return { value, headers: response.headers };
}

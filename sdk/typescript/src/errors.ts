// The error of a failed request.

/** What to do about an error. The broker's error reference describes each class. */
export type ErrorClass =
  "retriable" | "backpressure" | "ambiguous" | "handle_fatal" | "request_fatal" | "lease_lost" | "corrupt" | "version";

/** The codes on which the library acts. */
export const ErrorCode = {
  Recovering: 2,
  Draining: 3,
  UnknownTopic: 40,
  UnknownSubscription: 41,
  AlreadyExists: 42,
  Malformed: 48,
  UnknownSchedule: 50,
  LeaseLost: 60,
} as const;

export const UPGRADE =
  "this library needs Millpond 0.7.0 or later, at feature level 7; " +
  "upgrade the broker, and on a cluster run `millpond cluster upgrade`";

export interface ErrorDetails {
  class: ErrorClass;
  status?: number;
  code?: number;
  retryAfterMs?: number;
  idempotencyKey?: string;
  cause?: unknown;
}

/** A request that the broker refused, or that got no response. */
export class MillpondError extends Error {
  override readonly name = "MillpondError";
  /** With `ambiguous`, the request may have taken effect. With any other class, it has not. */
  readonly class: ErrorClass;
  /** The HTTP status, if there was a response. */
  readonly status: number | undefined;
  /** The broker's error code. */
  readonly code: number | undefined;
  readonly retryAfterMs: number | undefined;
  /** After an ambiguous send, the key with which it is safe to send the message again. */
  readonly idempotencyKey: string | undefined;

  constructor(message: string, details: ErrorDetails) {
    super(message, details.cause === undefined ? {} : { cause: details.cause });
    this.class = details.class;
    this.status = details.status;
    this.code = details.code;
    this.retryAfterMs = details.retryAfterMs;
    this.idempotencyKey = details.idempotencyKey;
  }

  /** Returns true if the same request may succeed later. */
  get isTemporary(): boolean {
    return this.class === "retriable" || this.class === "backpressure" || this.class === "ambiguous";
  }
}

/** Returns true for the broker's own and final refusal. A proxy's error has no code. */
export function isVerdict(error: MillpondError): boolean {
  return error.code !== undefined && !error.isTemporary;
}

/** Returns the fields from which an error can be copied, even in another thread. */
export function detailsOf(error: MillpondError): ErrorDetails {
  return { class: error.class, status: error.status, code: error.code, retryAfterMs: error.retryAfterMs };
}

/** Returns a thrown value as a `MillpondError`. */
export function toMillpondError(error: unknown): MillpondError {
  if (error instanceof MillpondError) return error;
  return new MillpondError(messageOf(error), { class: "request_fatal", cause: error });
}

/** Returns the text of any thrown value. */
export function messageOf(error: unknown): string {
  try {
    if (typeof error !== "object" || error === null) return String(error);
    // Not `instanceof`, which fails for the errors of another realm, such as Node's own under Jest.
    return "message" in error && typeof error.message === "string" ? error.message : printed(error);
  } catch {
    return "a value that cannot be printed";
  }
}

/** @internal Returns a property of a thrown value, or undefined if its getter throws. */
export function propertyOf(thrown: unknown, name: PropertyKey): unknown {
  try {
    return (Object(thrown) as Record<PropertyKey, unknown>)[name];
  } catch {
    return undefined;
  }
}

/** Returns an object as JSON, even if it has a bigint or a cycle, as the response of an HTTP client may. */
function printed(object: object): string {
  const seen = new Set<unknown>();
  return JSON.stringify(object, (_, value: unknown) => {
    if (seen.has(value)) return "[repeated]";
    if (typeof value === "object" && value !== null) seen.add(value);
    return typeof value === "bigint" ? String(value) : value;
  });
}

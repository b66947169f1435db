// Tells which errors of a task mean that a service on which it depends is down.

type ErrorClass = abstract new (...args: never[]) => unknown;

/** A class of an error or of one of its causes, or a function that returns true if what a handler threw is an outage. */
export type OutageTest = ErrorClass | ((error: unknown) => boolean);

/** In `outageFor`, it stands for the task's own timeout. No test can judge that, because its handler may never end. */
const OWN_TIMEOUT = "processingTimeout";

export type OutageFor = OutageTest | typeof OWN_TIMEOUT | readonly (OutageTest | typeof OWN_TIMEOUT)[];

/** The code of a nack that the broker takes for an outage of its task. It is EX_UNAVAILABLE of sysexits.h. */
export const OUTAGE_CODE = 69;

const CONNECTION_CODE =
  /^(ECONN(REFUSED|RESET|ABORTED)|E(HOST|NET)(UNREACH|DOWN)|ETIMEDOUT|ENOTFOUND|EAI_AGAIN|UND_ERR_(SOCKET|\w+_TIMEOUT|RES_CONTENT_LENGTH_MISMATCH))$/;
/** The codes of nodemailer, and PostgreSQL's for a failed connection, too many of them, and a stop or a start. */
const CLIENT_CODE = /^(ECONNECTION|EDNS|08...|53300|57P0[123])$/;
/** The errors that have no code of their own. */
const CLIENT_MESSAGES = [
  // pg
  /^(Connection terminated (unexpectedly|due to)|timeout (expired$|exceeded when trying to connect)|Client has encountered a connection error)/,
  // Redis
  /^(CLUSTERDOWN|LOADING|MASTERDOWN|ERR max number of clients)\b/,
  // ioredis
  /^(Connection is closed\.|Reached the max retries per request|Stream isn't writeable|Command timed out|All sentinels are unreachable)/,
  /^(None of startup nodes|Failed to refresh slots cache|Cluster isn't ready|Too many Cluster redirections)/,
  // axios and fetch, for a body that is cut short
  /^stream has been aborted|\(Invalid EOF state\)$/,
];
/** ioredis also reports a refused login as the last error of its unreachable nodes. */
const REDIS_REFUSAL = /\b(NOAUTH|WRONGPASS)\b/;
/** A pooler has one code for all of its own errors, and PostgreSQL has the same for a malformed query. */
const POOLER_STATE = "08P01";
/** The texts with that code that mean an outage. */
const POOLER_DOWN =
  /database system is|shutting down|terminating connection|too many|connection slots|no more conn|max client|(not|n't|failed to) (connect|fork|get conn)|(connect|lookup) failed|server conn|try again|timeout/i;
const CAUSES_MAX = 16;

type Fields = Record<string, unknown>;

/**
 * Returns true if an error or one of its causes says that a service cannot be reached: a refusal, a reset, a hang-up,
 * failed DNS, no route or a client's timeout. Pass it as a task's `outageFor`.
 */
export function isUnreachable(error: unknown): boolean {
  const errors = withCauses(error, (one) => isRefusal(one) || isOfChildProcess(one)).map(
    (one) => Object(one) as Fields,
  );
  // The pipe to a child process breaks with the same error as a socket.
  return errors.some(lacksConnection) || (errors.some(({ code }) => code === "EPIPE") && errors.some(isOfHttpClient));
}

/** @internal Returns the option `outageFor` as one function, or undefined if it names no error. */
export function outagePredicate(given: OutageFor | undefined): ((error: unknown) => boolean) | undefined {
  const tests = (given === undefined ? [] : [given].flat()).map((test) => {
    if (test === OWN_TIMEOUT) return () => false;
    // A promise is always truthy, so it would excuse every failure.
    if (Object.prototype.toString.call(test) !== "[object Function]") {
      throw new TypeError(
        `outageFor must be an error class, a synchronous function such as isUnreachable, "${OWN_TIMEOUT}", or an array of those`,
      );
    }
    return isClass(test) ? (error: unknown) => withCauses(error).some((one) => one instanceof test) : test;
  });
  return tests.length > 0 ? (error) => tests.some((test) => test(error)) : undefined;
}

/** @internal */
export function listsOwnTimeout(given: OutageFor | undefined): boolean {
  return [given].flat().includes(OWN_TIMEOUT);
}

/** An ordinary function has a prototype too, but that does not inherit an error's message. */
function isClass(test: OutageTest): test is ErrorClass {
  return "message" in (Object(test.prototype) as object) || /^class\b/.test(Function.prototype.toString.call(test));
}

/** Returns an error, its causes and the members of its aggregates, nearest first. One that is left out hides its own. */
function withCauses(error: unknown, isLeftOut: (fields: Fields) => boolean = () => false): unknown[] {
  const pending = [error];
  const found: unknown[] = [];
  while (pending.length > 0 && found.length <= CAUSES_MAX) {
    const one = pending.shift();
    const fields = Object(one) as Fields;
    if (isLeftOut(fields)) continue;
    found.push(one);
    if (Array.isArray(fields.errors)) pending.push(...(fields.errors as unknown[]).slice(0, CAUSES_MAX));
    const cause = causeOf(fields);
    if (cause !== undefined) pending.push(cause);
  }
  return found;
}

/** axios keeps the reason for a cancellation only in the request's signal. */
function causeOf({ cause, code, config }: Fields): unknown {
  const signal = code === "ERR_CANCELED" ? (Object(config) as Fields).signal : undefined;
  return cause ?? (Object(signal) as Fields).reason;
}

/** Returns true if a server has responded, and has found fault with the request or the login. */
function isRefusal({ code, lastNodeError, message, status }: Fields): boolean {
  if (typeof status === "number") return status >= 400 && status < 500;
  // The names of roles and databases are in quotes, and may contain any words.
  if (code === POOLER_STATE) return !POOLER_DOWN.test(String(message).replace(/"[^"]*"/g, ""));
  return [message, (Object(lastNodeError) as Fields).message].some((text) => matches(REDIS_REFUSAL, text));
}

/** The timeout of a child process has the same code or cause as that of a connection. */
function isOfChildProcess({ stack }: Fields): boolean {
  return matches(/\(node:(internal\/)?child_process:/, stack);
}

/** Returns true for an error of fetch, axios or the AWS SDK. */
function isOfHttpClient({ $metadata, isAxiosError, message }: Fields): boolean {
  return message === "fetch failed" || isAxiosError === true || $metadata !== undefined;
}

function lacksConnection(fields: Fields): boolean {
  const { code, message, syscall } = fields;
  // nodemailer replaces the code of a system error with ESOCKET, which it also gives to a bad certificate.
  if (syscall === "connect" || syscall === "getaddrinfo" || (code === "ESOCKET" && syscall !== undefined)) return true;
  return isSystemError(fields) || matches(CLIENT_CODE, code) || CLIENT_MESSAGES.some((one) => matches(one, message));
}

function isSystemError({ name, code }: Fields): boolean {
  // Of the errors with that name, only a DOMException has a numeric code.
  return matches(CONNECTION_CODE, code) || (name === "TimeoutError" && typeof code === "number");
}

function matches(pattern: RegExp, text: unknown): boolean {
  return typeof text === "string" && pattern.test(text);
}

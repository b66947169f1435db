// Converts the values of a topic to payloads and back.

import { type Data, toBytes, toLossyText, toText } from "./bytes.js";
import type { HasInput } from "./defaults.js";
import { droppedField } from "./dropped.js";
import { messageOf } from "./errors.js";
import { type Difference, difference } from "./fidelity.js";
import type { Parse } from "./integers.js";

/** A payload format. A message for which `decode` throws becomes a dead letter. */
export interface Codec<T> {
  encode(value: T): string | Uint8Array;
  decode(payload: Uint8Array): T | Promise<T>;
}

/** The part of the Standard Schema interface that the library uses. Zod, Valibot and ArkType implement it. */
export interface StandardSchema<T> {
  readonly "~standard": { readonly validate: (value: unknown) => Validation<T> | Promise<Validation<T>> };
}

type Validation<T> = { readonly value: T; readonly issues?: undefined } | { readonly issues: readonly Issue[] };

interface Issue {
  readonly message: string;
  readonly path?: readonly (PropertyKey | { readonly key: PropertyKey })[] | undefined;
}

/** A schema or a function that validates parsed JSON, or a codec for another format. */
export type Format<T, Input = unknown> =
  (StandardSchema<T> & HasInput<Input>) | ((json: unknown) => T | Promise<T>) | Codec<T>;

/** The issues that a Standard Schema has found, as opposed to an error that its code threw. */
export class Mismatch extends TypeError {}

/** Payloads as they are. */
export const bytes: Codec<Uint8Array> = { encode: (value) => value, decode: (payload) => payload };

/** Payloads that are UTF-8 text. */
export const text: Codec<string> = { encode: (value) => value, decode: toText };

/** A codec that also decodes text, as which most payloads arrive. */
export interface DataCodec<T> {
  isJson: boolean;
  schema?: StandardSchema<T>;
  /** Returns the value that a JSON format gets. */
  parse?: Parse;
  encode(value: T): Data;
  decode(payload: Data): T | Promise<T>;
}

export function codecOf<T>(format: Format<T> | undefined, parse: Parse = JSON.parse): DataCodec<T> {
  if (format === undefined) return json(parse, (value) => value as T);
  // A schema comes first, because it may also be a function, or have methods named like a codec's.
  if ("~standard" in format) {
    const validate = (value: unknown) => {
      const result = format["~standard"].validate(value);
      return isPromise(result) ? result.then(validated) : validated(result);
    };
    return { ...json(parse, validate), schema: format };
  }
  if (typeof format === "function") return json(parse, format);
  if (typeof format.encode !== "function" || typeof format.decode !== "function") {
    throw new TypeError("a topic's format must be a schema, a function, or an object with encode and decode");
  }
  return {
    isJson: false,
    encode: (value) => format.encode(value),
    decode: (payload) => format.decode(toBytes(payload)),
  };
}

/** Returns the codec for the jobs of any task. */
export function untypedCodec(parse: Parse): DataCodec<unknown> {
  return json(parse, withoutTypes);
}

const TYPED_LABEL = "millpond-typed";

/** Python wraps a task's data that has UUIDs, dates or decimals in an array with their types. Here they stay text. */
export function withoutTypes(value: unknown): unknown {
  return Array.isArray(value) && value.length === 3 && value[0] === TYPED_LABEL ? value[1] : value;
}

/** Is `withoutTypes` for a payload. It cuts the data out, because parsing would round large integers. */
export function payloadWithoutTypes(payload: Uint8Array): Uint8Array {
  const start = `["${TYPED_LABEL}",`;
  if (toLossyText(payload.subarray(0, start.length)) !== start) return payload;
  const rest = toLossyText(payload.subarray(start.length));
  let depth = 0;
  let isInString = false;
  for (const { 0: token, index } of rest.matchAll(/\\.|["{}]/g)) {
    if (token === '"') isInString = !isInString;
    else if (!isInString && token === "{") depth++;
    else if (!isInString && token === "}" && --depth === 0) return toBytes(rest.slice(0, index + 1));
  }
  return payload;
}

/**
 * Decodes a value's payload as a worker would, and throws if that fails or content is lost. With `isStrict`, it also
 * throws for a degraded value, and with `isJob` for a field that the schema does not know. Returns a promise only if the
 * format is asynchronous.
 */
export function checkArrival<T>(
  codec: DataCodec<T>,
  value: T,
  payload: Data,
  { isStrict, isJob, onDifference }: { isStrict: boolean; isJob?: boolean; onDifference?: (found: Difference) => void },
): Promise<void> | undefined {
  const refuse = (cause: unknown) => {
    // A schema may only have refused what JSON has made of the value.
    const found = codec.parse && difference(value, codec.parse(toText(payload)));
    const loss = found?.severity === "lost" ? `; ${found.message}` : "";
    throw new TypeError(`a worker could not decode this value: ${messageOf(cause)}${loss}`, { cause });
  };
  const report = (found: Difference | undefined): undefined => {
    if (found?.severity === "lost" || (isStrict && found?.severity === "degraded")) throw new TypeError(found.message);
    if (found) onDifference?.(found);
  };
  const compare = (arrived: T): undefined => {
    const found = difference(value, arrived, codec.schema);
    const mayDrop = isJob && codec.schema && found?.severity === "converted";
    const dropped = mayDrop && droppedField(codec.schema, JSON.parse(toText(payload)), arrived);
    if (dropped) throw new TypeError(`${dropped}; leave it out, or add it to the schema`);
    report(found);
  };
  // An asynchronous format may look up what only a worker can see, such as a row that is not committed yet. Its error
  // may quote the value.
  const doubt = () => {
    const found = difference(value, JSON.parse(toText(payload)));
    const message = "its asynchronous format rejects data here, and a worker may too; set exactPayloads to refuse it";
    report(found?.severity === "lost" ? found : { severity: "degraded", message });
  };
  let arrived;
  try {
    arrived = codec.decode(payload);
  } catch (error) {
    return refuse(error);
  }
  if (!isPromise(arrived)) {
    compare(arrived);
    return undefined;
  }
  const checked = arrived.then(compare, isStrict ? refuse : doubt);
  // The caller may await it only later.
  checked.catch(() => undefined);
  return checked;
}

/** Decodes a stored result. Null also stands for no result, so the schema may want undefined. */
export async function decodeNullable<T>(codec: DataCodec<T>, json: string): Promise<T> {
  try {
    return await codec.decode(json);
  } catch (error) {
    if (json === "null") return codec.decode("");
    throw error;
  }
}

/** Not `instanceof`, which fails for the promises of another realm. */
export function isPromise<T>(value: T | Promise<T>): value is Promise<T> {
  return typeof (value as { then?: unknown } | null | undefined)?.then === "function";
}

function json<T>(parse: Parse, validate: (value: unknown) => T | Promise<T>): DataCodec<T> {
  // A schedule may have no payload. Its handler gets the first kind of nothing that the format accepts.
  const nothing = () =>
    orElse(
      () => validate(undefined),
      () =>
        orElse(
          () => validate(null),
          () => validate({}),
        ),
    );
  return {
    isJson: true,
    parse,
    encode(value) {
      const encoded = stringify(value);
      if (encoded === undefined) throw new TypeError(`cannot send a value of type ${typeof value} as JSON`);
      return encoded;
    },
    decode: (payload) => (payload.length === 0 ? nothing() : validate(parse(toText(payload)))),
  };
}

function stringify(value: unknown): string | undefined {
  try {
    return JSON.stringify(value);
  } catch {
    // The error for a bigint does not name its field. A replacer can, but is too slow for every value.
    return JSON.stringify(value, (key, item: unknown) => {
      if (typeof item !== "bigint") return item;
      throw new TypeError(`cannot send a bigint as JSON, in "${key || "data"}"; convert it, or give the topic a codec`);
    });
  }
}

/** Calls `recover` if `attempt` throws or rejects. */
function orElse<T>(attempt: () => T | Promise<T>, recover: (error: unknown) => T | Promise<T>): T | Promise<T> {
  try {
    const result = attempt();
    return isPromise(result) ? result.then(undefined, recover) : result;
  } catch (error) {
    return recover(error);
  }
}

function validated<T>(result: Validation<T>): T {
  if (!result.issues) return result.value;
  const describe = ({ path = [], message }: Issue) => {
    const field = path.map((part) => String(typeof part === "object" ? part.key : part)).join(".");
    return field ? `${field}: ${message}` : message;
  };
  throw new Mismatch(result.issues.map(describe).join("; "));
}

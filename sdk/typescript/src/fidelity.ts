// Compares a value that is sent with what a handler would get.
//
// A field that is undefined counts as absent, and a schema may fill in a default for it.

import { isLarge } from "./integers.js";

type Path = (string | number)[];
type Fields = Record<string | number, unknown>;

/**
 * From the mildest to the worst:
 * - `converted`: the value or the topic's format has chosen another form, as when a Date becomes text.
 * - `degraded`: the comparison cannot tell what would arrive.
 * - `lost`: a field is gone, or JSON keeps only a stand-in for it, as null is for NaN, and text for 1e18.
 */
const SEVERITIES = ["converted", "degraded", "lost"] as const;
type Severity = (typeof SEVERITIES)[number];

export interface Difference {
  severity: Severity;
  message: string;
}

const PATH_STEPS_MAX = 16;
/** A value with cycles would overflow the stack on endlessly many paths. */
const OVERFLOWS_MAX = 100;
/** Any other key is likely to be data, such as an address or a token, which must stay out of logs. */
const FIELD_NAME = /^[A-Za-z_$]{1,40}\d{0,2}$/;
const LARGE_REMEDY =
  "send it as text, read it with z.coerce.number(), or give the senders and the workers largeIntegersAsText: false";
/** The kinds of object whose content JSON keeps. */
const TRANSPARENT = new Set(["Object", "Array", "String", "Number", "Boolean"]);

/** Returns the first of the worst differences. `schema` is the format that has produced `arrived`. */
export function difference(sent: unknown, arrived: unknown, schema?: unknown): Difference | undefined {
  try {
    if (isPlainCopy(sent, arrived, PATH_STEPS_MAX)) return undefined;
  } catch {
    // The full comparison reports a getter that throws.
  }
  return firstWorst(sent, arrived, schema);
}

/** Returns the path of a field as a warning may show it. */
export function shownPath(path: Path): string {
  return ["data", ...path.map((step) => (typeof step === "number" || FIELD_NAME.test(step) ? step : "*"))].join(".");
}

/** Recognizes the usual case cheaply: plain objects, arrays and primitives that arrive as they are. */
function isPlainCopy(one: unknown, other: unknown, depthMax: number): boolean {
  if (one === other) return true;
  if (!isObject(one) || !isObject(other) || depthMax === 0 || "toJSON" in one || Symbol.toStringTag in one)
    return false;
  const prototype: unknown = Object.getPrototypeOf(one);
  if (prototype !== Object.getPrototypeOf(other)) return false;
  if (prototype === Array.prototype && Array.isArray(one)) {
    // Unlike `every`, this also visits holes.
    return one.length === other.length && one.findIndex((item, at) => !isPlainCopy(item, other[at], depthMax - 1)) < 0;
  }
  if (prototype !== Object.prototype || Symbol.iterator in one) return false;
  return Object.keys(one).every((key) => isPlainCopy(one[key], other[key], depthMax - 1));
}

function firstWorst(sent: unknown, arrived: unknown, schema: unknown): Difference | undefined {
  const path: Path = [];
  let found: Difference | undefined;
  let overflows = 0;

  function note(severity: Severity, describe: (field: string) => string, place = path): void {
    if (found && SEVERITIES.indexOf(found.severity) >= SEVERITIES.indexOf(severity)) return;
    found = { severity, message: describe(shownPath(place)) };
  }

  function noteOpaque(value: unknown): void {
    const remedy = kindOf(value) === "Promise" ? "await it" : "convert it, or give the topic a codec";
    note("lost", (field) => `cannot send ${named(value)} as JSON, in ${field}; ${remedy}`);
  }

  function noteFailure(error: unknown): void {
    // The value may be nested too deeply, or have a getter or a `toJSON` that throws.
    if (error instanceof RangeError) overflows++;
    const place = path.slice(0, PATH_STEPS_MAX);
    note("degraded", (field) => `cannot compare ${field} with what would arrive; send plain data`, place);
  }

  function compare(one: unknown, other: unknown): void {
    if (one === other || Object.is(one, other) || found?.severity === "lost" || overflows > OVERFLOWS_MAX) return;
    if (other === undefined) {
      const isLoss = isInUnion(schema, sent, path, false);
      const cause = isLoss ? ", because an earlier member of the union also matches; use a discriminated union" : "";
      note(isLoss ? "lost" : "converted", (field) => `${field} would not arrive${cause}`);
      return;
    }
    const isSameKind = kindOf(one) === kindOf(other);
    if (isOpaque(one) && (!isSameKind || !isIterable(one))) {
      noteOpaque(one);
      return;
    }
    if (!isSameKind) note("converted", (field) => `${field} is ${named(one)}, but would arrive as ${named(other)}`);
    if (hasToJson(one)) compareContent(one.toJSON(), hasToJson(other) ? other.toJSON() : other);
    else compareContent(one, other);
  }

  function compareContent(one: unknown, other: unknown): void {
    if (isLarge(one) && typeof other === "string") {
      note("lost", (field) => `${field} is a number beyond 2^53, and would arrive as text; ${LARGE_REMEDY}`);
    } else if (!isObject(one) || !isObject(other)) {
      if (one !== other) note("converted", (field) => `${field} would arrive with another value`);
    } else if (isIterable(one) && isIterable(other)) {
      const items = [...one];
      const others = [...other];
      if (others.length > items.length) note("converted", (field) => `${field} would arrive with more items`);
      if (others.length < items.length)
        note(isOpaque(one) ? "lost" : "converted", (field) => `${field} would arrive with fewer items`);
      for (const index of items.keys()) compareAt(index, items, others);
    } else if (isIterable(one) && isOpaque(one)) {
      noteOpaque(one);
    } else {
      for (const key of Object.keys(one)) compareAt(key, one, other);
    }
  }

  function compareAt(key: string | number, one: object, other: object): void {
    path.push(key);
    try {
      const item = (one as Fields)[key];
      if (item !== undefined || typeof key === "number") compare(item, (other as Fields)[key]);
    } catch (error) {
      noteFailure(error);
    } finally {
      path.pop();
    }
  }

  try {
    compare(sent, arrived);
  } catch (error) {
    noteFailure(error);
  }
  return found;
}

/** Returns true for a value whose content JSON does not keep. */
function isOpaque(value: unknown): boolean {
  if (typeof value === "number") return !Number.isFinite(value);
  if (!isObject(value)) return false;
  const tag = tagOf(value);
  if (tag === "Date") return Number.isNaN(Number(value));
  if (hasToJson(value) || TRANSPARENT.has(tag)) return false;
  // An application's class may have a tag of its own, and ordinary fields.
  return tag === "Error" || isIterable(value) || Object.keys(value).length === 0;
}

/**
 * Returns true if a member of a union accepts its part of `value` and has the field at `path`. Standard Schema does not
 * describe unions, so this reads the properties by which Zod and Valibot expose their structure.
 */
function isInUnion(schema: unknown, value: unknown, path: Path, isBelowUnion: boolean): boolean {
  if (!isObject(schema)) return false;
  const [key, ...rest] = path;
  if (key === undefined) return isBelowUnion;
  if (Array.isArray(schema.options)) {
    return schema.options.some((member) => isInUnion(member, value, path, true) && accepts(member, value));
  }
  const fields = schema.shape ?? schema.entries;
  const child = isObject(fields) ? fields[key] : (schema.element ?? schema.item ?? schema.valueType);
  if (child) return isInUnion(child, (Object(value) as Fields)[key], rest, isBelowUnion);
  const inner = typeof schema.unwrap === "function" ? (schema as { unwrap(): unknown }).unwrap() : schema.wrapped;
  return isInUnion(inner, value, path, isBelowUnion);
}

function accepts(schema: unknown, value: unknown): boolean {
  const standard = (schema as { "~standard"?: { validate(value: unknown): { issues?: unknown } } })["~standard"];
  return standard !== undefined && !standard.validate(value).issues;
}

/** Returns the name of a value's type or class. Names, unlike prototypes, are the same in every realm. */
function kindOf(value: unknown): string {
  if (!isObject(value)) return value === null ? "null" : typeof value;
  return (Object.getPrototypeOf(value) as { constructor?: { name?: string } } | null)?.constructor?.name || "Object";
}

function tagOf(value: unknown): string {
  return Object.prototype.toString.call(value).slice("[object ".length, -1);
}

function named(value: unknown): string {
  if (value === null || value === undefined) return String(value);
  if (typeof value === "number" && !Number.isFinite(value)) return String(value);
  if (/(Iterator|Generator)$/.test(tagOf(value))) return "an iterator";
  const kind = kindOf(value) === "Date" && isOpaque(value) ? "invalid Date" : kindOf(value);
  return `${/^[aeio]/i.test(kind) ? "an" : "a"} ${kind}`;
}

export function isObject(value: unknown): value is Fields {
  return typeof value === "object" && value !== null;
}

function isIterable(value: unknown): value is Iterable<unknown> {
  return isObject(value) && Symbol.iterator in value;
}

function hasToJson(value: unknown): value is { toJSON(key?: string): unknown } {
  return isObject(value) && typeof value.toJSON === "function";
}

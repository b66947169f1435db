// Tells what a schema expects at one place in its input.
//
// Standard Schema does not describe that, so this reads the properties by which Zod and Valibot expose their structure.
// Of any other schema, it knows nothing.

import { isObject } from "./fidelity.js";

type Fields = Record<string | number, unknown>;

/** A lazy schema may build new ones without end. */
const MEMBERS_MAX = 1024;
const OPEN_TYPES: unknown[] = "any unknown custom transform loose_object object_with_rest ZodAny ZodUnknown".split(" ");

export class Outline {
  /** The schemas of this place, with those inside their unions and wrappers. */
  readonly #members: Fields[];
  readonly #records: Fields[];
  /** The places below this one. Those of the keys that no member lists are all alike. */
  readonly #below = new Map<string | undefined, Outline>();
  /** Whether the schema lists every key that it reads here. */
  readonly isClosed: boolean;

  constructor(schemas: unknown[]) {
    const members = new Set(schemas.filter(isObject));
    for (const member of members) {
      if (members.size >= MEMBERS_MAX) break;
      for (const inner of innerSchemas(member)) if (isObject(inner)) members.add(inner);
    }
    this.#members = [...members];
    this.#records = this.#members.filter((member) => isObject(member.shape ?? member.entries));
    this.isClosed = this.#records.length > 0 && !this.#members.some(takesAnyKey);
  }

  get isEmpty(): boolean {
    return this.#members.length === 0;
  }

  declares(key: string): boolean {
    return this.#members.some((member) => Object.hasOwn(fieldsOf(member), key));
  }

  /** Leaves out the members of a union that have another literal in some field than `value` has. */
  matching(value: Fields): Outline {
    if (this.#records.length === 1) return this;
    const fits = ([key, field]: [string, unknown]) => literalsOf(field)?.includes(value[key]) ?? true;
    const matching = this.#records.filter((member) => Object.entries(fieldsOf(member)).every(fits));
    return matching.length > 0 ? new Outline(matching) : this;
  }

  at(key: string): Outline {
    const name = this.declares(key) ? key : undefined;
    const below = this.#below.get(name) ?? new Outline(this.#members.map((member) => schemaAt(member, key)));
    this.#below.set(name, below);
    return below;
  }
}

function schemaAt(schema: Fields, key: string): unknown {
  const fields = fieldsOf(schema);
  const { element, item } = definitionOf(schema);
  return Object.hasOwn(fields, key) ? fields[key] : (valuesOf(schema) ?? element ?? item ?? schema.element);
}

function innerSchemas(schema: Fields): unknown[] {
  if (takesAnyKey(schema)) return [];
  const { options, getter, innerType, in: input, schema: inner, wrapped, left, right } = definitionOf(schema);
  if (Array.isArray(options)) return options;
  return typeof getter === "function" ? [(getter as () => unknown)()] : [innerType, input, inner, wrapped, left, right];
}

/** Returns whether the schema allows any key, as a dictionary does, or the application's code gets the value first. */
function takesAnyKey(schema: Fields): boolean {
  const { type, typeName, catchall, unknownKeys, effect, getter } = definitionOf(schema);
  if (OPEN_TYPES.includes(type ?? typeName) || unknownKeys === "passthrough" || valuesOf(schema)) return true;
  if (typeof getter === "function") return getter.length > 0;
  if (isObject(effect)) return effect.type === "preprocess";
  const rest = isObject(catchall) ? definitionOf(catchall) : undefined;
  return rest !== undefined && rest.type !== "never" && rest.typeName !== "ZodNever";
}

function literalsOf(schema: unknown): unknown[] | undefined {
  if (!isObject(schema)) return undefined;
  const { type, typeName, values, value, literal } = definitionOf(schema);
  if (type !== "literal" && typeName !== "ZodLiteral") return undefined;
  return Array.isArray(values) ? (values as unknown[]) : [value ?? literal];
}

/** Returns the schemas of an object by their names, or those of a tuple by their indexes. */
function fieldsOf(schema: Fields): Fields {
  const fields = schema.shape ?? schema.entries ?? definitionOf(schema).items;
  return isObject(fields) ? fields : {};
}

/** Returns the schema of a dictionary's values. */
function valuesOf(schema: Fields): unknown {
  const { type, value, valueType } = definitionOf(schema);
  return valueType ?? (type === "record" ? value : undefined);
}

function definitionOf(schema: Fields): Fields {
  const definition = schema.def ?? schema._def;
  return isObject(definition) ? definition : schema;
}

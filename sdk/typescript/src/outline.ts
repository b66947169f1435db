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

  constructor(schemas: unknown[]) {
    const members = new Set(schemas.filter(isObject));
    for (const member of members) {
      if (members.size >= MEMBERS_MAX) break;
      for (const inner of innerSchemas(member)) if (isObject(inner)) members.add(inner);
    }
    this.#members = [...members];
  }

  get isEmpty(): boolean {
    return this.#members.length === 0;
  }

  /** Whether the schema is known to have fixed fields here. */
  get isRecord(): boolean {
    return this.#members.some((member) => isObject(member.shape ?? member.entries));
  }

  /** Whether any key may be here: the schema says so, or the application's code gets the value first. */
  get isOpen(): boolean {
    return this.#isDictionary || this.#members.some(takesAnyKey);
  }

  /** Whether the keys here may be data, as those of `z.record` are. */
  get #isDictionary(): boolean {
    return this.#members.some((member) => valuesOf(member) !== undefined);
  }

  declares(key: string): boolean {
    return this.#members.some((member) => Object.hasOwn(fieldsOf(member), key));
  }

  /** Leaves out the members of a union that have another literal in some field than `value` has. */
  matching(value: Fields): Outline {
    const fits = ([key, field]: [string, unknown]) => literalsOf(field)?.includes(value[key]) ?? true;
    const records = this.#members.filter((member) => isObject(member.shape ?? member.entries));
    const matching = records.filter((member) => Object.entries(fieldsOf(member)).every(fits));
    return matching.length > 0 ? new Outline(matching) : this;
  }

  at(key: string): Outline {
    return new Outline(
      this.#members.map((member) => {
        const [fields, { element, item, items }] = [fieldsOf(member), definitionOf(member)];
        if (Object.hasOwn(fields, key)) return fields[key];
        return valuesOf(member) ?? (isObject(items) ? items[key] : (element ?? item ?? member.element));
      }),
    );
  }
}

function innerSchemas(schema: Fields): unknown[] {
  const { options, getter, ...rest } = definitionOf(schema);
  if (Array.isArray(options)) return options;
  if (typeof getter === "function") return [(getter as () => unknown)()];
  return [rest.innerType, rest.in, rest.schema, rest.wrapped, rest.left, rest.right];
}

function takesAnyKey(schema: Fields): boolean {
  const { type, typeName, catchall, unknownKeys, effect } = definitionOf(schema);
  if (OPEN_TYPES.includes(type ?? typeName) || unknownKeys === "passthrough") return true;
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

function fieldsOf(schema: Fields): Fields {
  const fields = schema.shape ?? schema.entries;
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

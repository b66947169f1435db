// Finds a field of a task's data that its schema does not list, and strips. An error shows no value.
//
// A field that no one has set does not count. That is a null, unless a Python sender's header lists other values for the
// name, or has null for any value. The keys of a dictionary are data, so they appear as `*`.

import { isObject, shownPath } from "./fidelity.js";
import { Outline } from "./outline.js";

const DEPTH_MAX = 32;

/** Returns a sentence about the first such field. `decoded` is what `schema` has made of the JSON value `plain`. */
export function droppedField(schema: unknown, plain: unknown, decoded: unknown, defaults = "{}"): string | undefined {
  const find = (outline: Outline, value: unknown, arrived: unknown, path: string[]): string[] | undefined => {
    if (!isObject(value) || outline.isEmpty || path.length >= DEPTH_MAX) return undefined;
    const member = outline.isClosed && !Array.isArray(value) ? outline.matching(value) : undefined;
    for (const key of Object.keys(value)) {
      const item = value[key];
      const isKept = isObject(arrived) && Object.hasOwn(arrived, key);
      if (member && !isKept && !member.declares(key) && !isUnused(defaults, key, item)) return [...path, key];
      if (!isObject(item)) continue;
      const found = find(outline.at(key), item, isKept && arrived[key], [...path, outline.declares(key) ? key : "*"]);
      if (found) return found;
    }
    return undefined;
  };
  const path = find(new Outline([schema]), plain, decoded, []);
  return path && `the schema has no field for ${shownPath(path)}`;
}

function isUnused(defaults: string, key: string, value: unknown): boolean {
  // Python marks the class of a union's member with "$type".
  if (key === "$type") return true;
  try {
    const values = (JSON.parse(defaults) as Record<string, unknown[] | null>)[key] as unknown[] | null;
    return values === null || values.some((one) => JSON.stringify(one) === JSON.stringify(value));
  } catch {
    // The header does not list the name, or is malformed.
    return value === null;
  }
}

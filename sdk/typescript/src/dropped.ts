// Finds a field of a task's data that its schema strips, because it does not know it. An error shows no value.
//
// A null does not count, because it is how senders write an optional field that they have not set. The keys of a
// dictionary are data, so they appear as `*`. A key that a transform renames or removes is not unknown.

import { isObject, kindOf, shownPath } from "./fidelity.js";
import { Outline } from "./outline.js";

type Fields = Record<string, unknown>;

/** An object that has lost the keys `lost` on its way from `plain` to `decoded`. */
interface Shrunk {
  path: string[];
  plain: Fields;
  decoded: Fields;
  lost: string[];
}

const DEPTH_MAX = 32;

/** Returns a sentence about the first such field. `decoded` is what `schema` has made of the JSON value `plain`. */
export function droppedField(schema: unknown, plain: unknown, decoded: unknown): string | undefined {
  const found: Shrunk[] = [];
  collectShrunk(plain, decoded, [], found);
  for (const shrunk of found) {
    const field = unknownField(schema, shrunk);
    if (field) return `the schema has no field for ${field}`;
  }
  return undefined;
}

function unknownField(schema: unknown, { path, plain, decoded, lost }: Shrunk): string | undefined {
  let outline = new Outline([schema]);
  const shown: string[] = [];
  for (const key of path) {
    // Below a key that the schema does not describe, only the application's code can have removed anything.
    if (outline.isOpen && outline.at(key).isEmpty) return undefined;
    shown.push(outline.declares(key) ? key : "*");
    outline = outline.at(key);
  }
  // Of a schema from another library, only a new key tells that it is a transform.
  const mayRename = !outline.isRecord && Object.keys(decoded).some((key) => !Object.hasOwn(plain, key));
  if (outline.isOpen || mayRename) return undefined;
  const member = outline.matching(plain);
  const key = lost.find((one) => !member.declares(one));
  return key === undefined ? undefined : shownPath([...shown, key]);
}

function collectShrunk(plain: unknown, decoded: unknown, path: string[], found: Shrunk[]): void {
  if (!isObject(plain) || !isObject(decoded) || path.length >= DEPTH_MAX || kindOf(plain) !== kindOf(decoded)) return;
  if (Array.isArray(plain) && plain.length !== decoded.length) return;
  const lost: string[] = [];
  for (const key of Object.keys(plain)) {
    const item = plain[key];
    // Python marks the class of a union's member with "$type".
    if (item === null || key === "$type") continue;
    if (!(key in decoded)) lost.push(key);
    else if (isObject(item)) collectShrunk(item, decoded[key], [...path, key], found);
  }
  if (lost.length > 0) found.push({ path, plain, decoded, lost });
}

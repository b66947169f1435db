// Recognizes a handler that a hot reload has registered again, and retires the old one.
//
// A second handler may also be intended, or a mistake. So it counts as a reload only if a file that leads to both calls
// has changed, or if the same line runs again later in development, where a module is reloaded for a changed import.
// A loop also runs a line again. Node's own loaders show whether a module is still the same. Under a bundler, a loop is
// recognized by calling the same topic again at once.

import Module from "node:module";

import { now } from "../clock.js";

export interface Caller {
  /** The file, line and column of each call, up to the first from unnamed code, such as a module's top level. */
  position: string;
  /** The URL's query and the source's hash, for each file on the stack. */
  versions: Map<string, string>;
  /** For each file on the stack, a value that changes whenever Node loads it again. It is undefined under a bundler. */
  modules?: Map<string, unknown>;
  /** The topic that was called. Unlike a task, it may have several handlers. */
  topic?: object;
  at: number;
}

export interface Registered {
  caller: Caller;
  retire(): void;
}

/** The longest time between two rounds of a loop under a bundler. */
const LOOP_MS = 2000;
/** It is shared, because a bundler may reload the library too. */
const REGISTRY = Symbol.for("millpond.handlers.1");
const registry = ((globalThis as { [REGISTRY]?: Map<string, Set<Registered>> })[REGISTRY] ??= new Map<
  string,
  Set<Registered>
>());

/** Returns the code that has called a method. */
export function callerOf<Name extends string>(
  owner: Record<Name, (...args: never[]) => unknown>,
  method: Name,
): Caller {
  const versions: Caller["versions"] = new Map();
  let position = "";
  let isComplete = false;
  const frames = framesAbove(owner[method]);
  const modules = new Map<string, unknown>();
  // webpack runs a module again without loading its file again.
  const isBundled = frames.some((frame) => frame.getFunctionName?.()?.includes("__webpack_require__"));
  for (const frame of frames) {
    const [file, query] = (frame.getScriptNameOrSourceURL?.() ?? "").split("?");
    if (!file || file.startsWith("node:")) continue;
    if (!isComplete) position += `${file}:${frame.getLineNumber?.()}:${frame.getColumnNumber?.()} `;
    // webpack runs a module with `eval`.
    isComplete ||= (frame.getFunctionName?.() || "eval") === "eval";
    if (!versions.has(file)) versions.set(file, `${query} ${frame.getScriptHash?.()}`);
    modules.set(file, isBundled ? undefined : moduleOf(file));
  }
  return { position, versions, modules, at: now() };
}

/** Retires the earlier versions of a handler, and returns true if there were any. */
export function retireOlder(key: string, caller: Caller): boolean {
  const replaced = [...(registry.get(key) ?? [])].filter((older) => isReload(older.caller, caller));
  for (const older of replaced) {
    forget(key, older);
    older.retire();
  }
  return replaced.length > 0;
}

/** Remembers a handler until its worker has ended. Those that are registered together never replace each other. */
export function remember(key: string, handler: Registered, ended: Promise<void>): void {
  void Promise.resolve().then(async () => {
    registry.set(key, (registry.get(key) ?? new Set<Registered>()).add(handler));
    await ended;
    forget(key, handler);
  });
}

function forget(key: string, handler: Registered): void {
  const handlers = registry.get(key);
  if (handlers?.delete(handler) && handlers.size === 0) registry.delete(key);
}

function isReload(older: Caller, newer: Caller): boolean {
  if (process.env.NODE_ENV === "production") return false;
  const isSameLine = newer.position !== "" && older.position === newer.position;
  if (process.env.NODE_ENV === "development" && isSameLine && !isLoop(older, newer)) return true;
  return [...newer.versions].some(([file, version]) => (older.versions.get(file) ?? version) !== version);
}

function isLoop(older: Caller, newer: Caller): boolean {
  const modules = [...(newer.modules ?? [])];
  if (modules.every(([, module]) => module !== undefined))
    return modules.every(([file, module]) => (older.modules?.get(file) ?? module) === module);
  // Each round of a long loop is compared with the first too, so that takes the time of the latest.
  const isNextRound = newer.topic !== undefined && newer.topic === older.topic && newer.at - older.at < LOOP_MS;
  if (isNextRound) older.at = newer.at;
  return isNextRound;
}

/** Node runs an ES module once for each URL, and a CommonJS module once for each entry in its cache. */
function moduleOf(file: string): unknown {
  return file.startsWith("file:") ? file : (Module as { _cache?: Record<string, unknown> })._cache?.[file];
}

/** Other runtimes have fewer of these methods. */
function framesAbove(method: (...args: never[]) => unknown): Partial<NodeJS.CallSite>[] {
  const holder: { stack?: unknown } = {};
  const formatter: unknown = Reflect.get(Error, "prepareStackTrace");
  // Unlike an assignment, this does not throw if the intrinsics are frozen.
  Reflect.set(Error, "prepareStackTrace", (_: Error, frames: NodeJS.CallSite[]) => frames);
  Error.captureStackTrace(holder, method);
  const { stack } = holder;
  Reflect.set(Error, "prepareStackTrace", formatter);
  return Array.isArray(stack) ? (stack as NodeJS.CallSite[]) : [];
}

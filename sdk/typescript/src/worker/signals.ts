// Stops workers at SIGTERM or SIGINT. The listeners exist only while workers run.
//
// A listener keeps a signal from ending the process. So if no other would have, this module ends it after the drain.

import { now, setTimeout } from "../clock.js";
import type { ManagedWorker } from "./worker.js";

const SIGNALS = ["SIGTERM", "SIGINT"] as const;
/** The time that the application has for its own cleanup after the drain. */
const EXIT_DELAY_MS = 5000;
/** A signal for a process group comes twice within this time if a parent such as npm also passes it on. */
const ECHO_MS = 250;
/** Marks the listener of each copy of the library in the process. */
const MARK = Symbol.for("millpond.signal-listener");

const workers = new Set<ManagedWorker>();
const listener = Object.assign(onSignal, { [MARK]: true });
let last: { signal: NodeJS.Signals; at: number; owners: number } | undefined;
let mustExit = false;

export function stopOnSignal(worker: ManagedWorker): void {
  // First in line, so that it still sees a listener that the application has added with `once`.
  if (workers.size === 0) for (const signal of SIGNALS) process.prependListener(signal, listener);
  workers.add(worker);
  if (last) void worker.stop();
  void worker.ended.then(() => {
    workers.delete(worker);
    if (workers.size > 0) return;
    for (const signal of SIGNALS) process.off(signal, listener);
    const isLastCopy = !process.listeners("SIGTERM").some((other) => MARK in other);
    if (mustExit && isLastCopy) setTimeout(() => process.exit(), EXIT_DELAY_MS).unref();
    last = undefined;
    mustExit = false;
  });
}

function onSignal(signal: NodeJS.Signals): void {
  const at = now();
  const owners = countOwners(signal);
  // A framework such as NestJS runs its hooks, removes its listener and raises the signal again.
  const isEcho = last?.signal === signal && (owners < last.owners || at - last.at < ECHO_MS);
  const options = last && !isEcho ? { drainTimeout: 0 } : {};
  mustExit ||= owners <= 0;
  last = { signal, at, owners };
  for (const worker of workers) void worker.stop(options);
}

/** Counts the listeners that take charge of ending the process. Those of signal-exit do nothing beside any other. */
function countOwners(signal: NodeJS.Signals): number {
  const count = (owner: object, key: PropertyKey) =>
    (Reflect.get(owner, key) as { count?: number } | undefined)?.count ?? 0;
  // Its versions 4 and 3 publish their numbers of listeners here.
  const passive = count(globalThis, Symbol.for("signal-exit emitter")) + count(process, "__signal_exit_emitter__");
  return process.listeners(signal).filter((other) => !(MARK in other)).length - passive;
}

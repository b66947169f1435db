// Shares a client's slots among its handlers. It knows nothing of brokers.
//
// With a stated limit, all handlers share that. Without one, a handler that states its concurrency has those slots to
// itself, and the others share a default number.

export interface Claimant {
  /** The handler's own limit, if it states one. */
  readonly concurrency: number | undefined;
  readonly busySlots: number;
}

/** How many jobs may start now: in total, and for each handler that has room. */
export interface Room<T> {
  total: number;
  counts: [T, number][];
}

/** Well below PostgreSQL's default of 100 connections. */
const SHARED_SLOTS = 32;

export function sharedSlots(limit: number | undefined): number {
  return limit ?? SHARED_SLOTS;
}

/** Returns the number of shared slots that `handlers` occupy. */
export function busyOf(handlers: readonly Claimant[], limit: number | undefined): number {
  return handlers.reduce((sum, one) => (hasOwnSlots(one, limit) ? sum : sum + one.busySlots), 0);
}

/**
 * Returns the room in the shared slots, and in those that handlers have to themselves. `elsewhere` is the number of
 * shared slots that other handlers have.
 */
export function roomOf<T extends Claimant>(
  handlers: readonly T[],
  limit: number | undefined,
  elsewhere: number,
): [Room<T>, Room<T>] {
  const free = sharedSlots(limit) - elsewhere - busyOf(handlers, limit);
  const shared: Room<T> = { total: limit === undefined ? Math.ceil(free / 2) : free, counts: [] };
  const own: Room<T> = { total: 0, counts: [] };
  for (const handler of handlers) {
    const cap = handler.concurrency ?? limit;
    // By default a handler runs no more jobs than it leaves free, so that a few slow kinds cannot fill the worker.
    const count = cap === undefined ? Math.ceil((free - handler.busySlots) / 2) : cap - handler.busySlots;
    if (count <= 0) continue;
    if (hasOwnSlots(handler, limit)) {
      own.total += count;
      own.counts.push([handler, count]);
    } else if (free > 0) {
      shared.counts.push([handler, Math.min(count, free)]);
    }
  }
  return [shared, own];
}

function hasOwnSlots(handler: Claimant, limit: number | undefined): boolean {
  return limit === undefined && handler.concurrency !== undefined;
}

// Shares a client's slots among its handlers. It knows nothing of brokers.
//
// With a stated limit, all handlers share that. Without one, a handler that states its concurrency has those slots to
// itself, and the others share a default number.
//
// A queue of several tasks also has reserved slots, for the tasks of which it runs no job. They are part of a stated
// limit, and otherwise come on top of its ordinary slots. Those of the client's limit are kept from all its handlers,
// and so are also open to a handler that runs no job.

export interface Claimant {
  /** The handler's own limit, if it states one. */
  readonly concurrency: number | undefined;
  readonly busySlots: number;
  /** The part of its own limit that the other homes of its topic use or claim. */
  readonly slotsElsewhere: number;
  readonly hasReserve: boolean;
  /** The number of its busy slots that are reserved ones. */
  readonly busyReserve: number;
  /** When it last filled or freed an ordinary slot. */
  readonly turnedAt: number;
}

/** How many jobs may start now: in total, and for each handler that has room. */
export interface Room<T> {
  total: number;
  counts: [T, number][];
  /** The handlers that have no ordinary slot, and may fill one reserved slot. */
  reserves: T[];
  /** The queues whose jobs have not turned over, and that may fill a reserved slot whether or not they have another. */
  stalled: T[];
}

/** Well below PostgreSQL's default of 100 connections. */
const SHARED_SLOTS = 32;
const SLOTS_PER_RESERVED = 8;
/** Reserved slots are used once no ordinary one has turned over for this long, so fast jobs cost no extra take. */
export const STALL_MS = 100;
/** A handler alone gets half of the shared slots. */
const DEFAULT_SLOTS = SHARED_SLOTS / 2;
const DEFAULT_RESERVE = DEFAULT_SLOTS / SLOTS_PER_RESERVED;

export function sharedSlots(limit: number | undefined): number {
  return limit ?? SHARED_SLOTS;
}

/** Returns the most jobs that a handler runs in ordinary slots. */
export function ordinarySlots(
  { concurrency, hasReserve }: Pick<Claimant, "concurrency" | "hasReserve">,
  limit: number | undefined,
): number {
  const cap = Math.min(concurrency ?? Infinity, limit ?? Infinity);
  if (cap === Infinity) return DEFAULT_SLOTS;
  return hasReserve ? cap - reserveOf(cap) : cap;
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
  const reserved = limit !== undefined && handlers.some(({ hasReserve }) => hasReserve) ? reserveOf(limit) : 0;
  const ordinary = free - reserved;
  const total = limit === undefined ? Math.ceil(free / 2) : Math.max(ordinary, Math.min(free, 1));
  const shared: Room<T> = { total, counts: [], reserves: [], stalled: [] };
  const own: Room<T> = { total: 0, counts: [], reserves: [], stalled: [] };
  for (const handler of handlers) {
    const room = hasOwnSlots(handler, limit) ? own : shared;
    if (room === shared && free <= 0) continue;
    const isCapped = (handler.concurrency ?? limit) !== undefined;
    // By default a handler runs no more jobs than it leaves free, so that a few slow kinds cannot fill the worker.
    const wanted = isCapped
      ? ordinarySlots(handler, limit) - handler.busySlots - handler.slotsElsewhere
      : Math.ceil((free - handler.busySlots) / 2);
    const count = room === own ? wanted : Math.min(wanted, ordinary);
    if (handler.busySlots > 0 && mayUseReserve(handler, handlers, limit)) room.stalled.push(handler);
    if (count > 0) room.counts.push([handler, count]);
    else if (mayUseReserve(handler, handlers, limit)) room.reserves.push(handler);
    else continue;
    if (room === own) own.total += Math.max(count, 1);
  }
  return [shared, own];
}

function mayUseReserve(handler: Claimant, all: readonly Claimant[], limit: number | undefined): boolean {
  const { concurrency, busyReserve, hasReserve, turnedAt } = handler;
  const busySlots = handler.busySlots + handler.slotsElsewhere;
  if (busySlots > 0 && !hasReserve) return false;
  const stalledSince = performance.now() - STALL_MS;
  // A handler without a job is first in line for any slot that another frees.
  if (busySlots === 0) return all.every((one) => one.turnedAt <= stalledSince);
  const cap = concurrency ?? limit;
  return turnedAt <= stalledSince && (cap === undefined ? busyReserve < DEFAULT_RESERVE : busySlots < cap);
}

function reserveOf(slots: number): number {
  return Math.floor(slots / SLOTS_PER_RESERVED);
}

function hasOwnSlots(handler: Claimant, limit: number | undefined): boolean {
  return limit === undefined && handler.concurrency !== undefined;
}

// Divides a client's shared slots among the clusters that fill them.
//
// A take that may wait reserves nothing, so an idle or unreachable cluster keeps no slot from the others. If its messages
// then find no slot, they wait briefly for the next, and those left over are given back. A cluster with a backlog instead
// reserves slots for a take that does not wait. Such clusters take turns, the one with the fewest running jobs first.

import { busyOf, type Claimant, type Room, roomOf, sharedSlots } from "./budget.js";

// A reservation lasts twice as long as the cluster's previous one was needed, within these limits.
const RESERVATION_MS_MIN = 500;
const RESERVATION_MS_MAX = 5000;

/** The handlers of a client that are on one cluster. */
export class Share<T extends Claimant> {
  handlers: T[] = [];
  /** The client has had workers on another cluster. Until then this one has all slots, and reserves none. */
  isContested = false;
  hasBacklog = false;
  /** It has messages that wait for the next free slot. */
  isHolding = false;
  readonly #limit: number | undefined;
  readonly #onExpiry: () => void;
  readonly #rivals = new Set<Share<T>>();
  #reserved = 0;
  #reservedAt = 0;
  #reservationMs = RESERVATION_MS_MIN;
  #expiry: NodeJS.Timeout | undefined;

  constructor(limit: number | undefined, rivals: Share<T>[], onExpiry: () => void) {
    this.#limit = limit;
    this.#onExpiry = onExpiry;
    for (const rival of rivals) {
      this.#rivals.add(rival);
      rival.#rivals.add(this);
      this.isContested = rival.isContested = true;
    }
  }

  get lacksSlot(): boolean {
    return this.isContested && this.#busy + this.#busyElsewhere >= sharedSlots(this.#limit);
  }

  /** Returns a negative number if this share's turn comes before that of `other`. */
  compare(other: Share<T>): number {
    return this.#busy - other.#busy || this.#reservedAt - other.#reservedAt;
  }

  /** Returns what its next takes may ask for: in the shared slots, and in those that handlers have to themselves. */
  room(): [Room<T>, Room<T>] {
    if (!this.hasBacklog) return roomOf(this.handlers, this.#limit, this.#busyElsewhere);
    const backlogged = [...this.#rivals].filter(({ hasBacklog }) => hasBacklog);
    const reserved = [...this.#rivals].reduce((sum, rival) => sum + (rival.#reserved || Number(rival.isHolding)), 0);
    const [shared, own] = roomOf(this.handlers, this.#limit, this.#busyElsewhere + reserved);
    shared.total = Math.min(shared.total, Math.ceil(sharedSlots(this.#limit) / (backlogged.length + 1)));
    return [shared, own];
  }

  /** Begins a take of a cluster with a backlog. */
  reserve(count: number): void {
    this.#reserved = count;
    this.#reservedAt = performance.now();
    this.#expiry = setTimeout(() => {
      this.#reserved = 0;
      this.hasBacklog = false;
      // The cluster may only be slow, and would then never get a slot.
      this.#reservationMs = Math.min(2 * this.#reservationMs, RESERVATION_MS_MAX);
      this.#onExpiry();
    }, this.#reservationMs);
  }

  /** Ends a take, and returns how many of its messages have a slot. `isFull` says that it has reached a limit. */
  conclude(taken: number, isFull: boolean): number {
    if (!this.isContested) return taken;
    const free = sharedSlots(this.#limit) - this.#busyElsewhere - this.#busy;
    const [{ total }] = roomOf(this.handlers, this.#limit, this.#busyElsewhere);
    const fitting = Math.max(total, Math.min(this.#reserved, free));
    if (this.#reserved > 0) {
      const neededMs = performance.now() - this.#reservedAt;
      this.#reservationMs = Math.min(Math.max(2 * neededMs, RESERVATION_MS_MIN), RESERVATION_MS_MAX);
    }
    clearTimeout(this.#expiry);
    this.#reserved = 0;
    this.hasBacklog = isFull || taken > Math.max(fitting, 0);
    return fitting;
  }

  close(): void {
    for (const rival of this.#rivals) rival.#rivals.delete(this);
  }

  get #busy(): number {
    return busyOf(this.handlers, this.#limit);
  }

  get #busyElsewhere(): number {
    let sum = 0;
    for (const rival of this.#rivals) sum += rival.#busy;
    return sum;
  }
}

// The takes in flight for one group of slots. Normally there is at most one.
//
// If the broker's commits are slow, slots that become free during a take would stay empty until it ends. So while there
// is a backlog, a few more takes may join it. They never wait for jobs, and together they ask for no more than is free.

import type { Consumer } from "./consumer.js";
import { Pace } from "./pace.js";
import type { Offer, Taker } from "./taker.js";

/** As many as the broker has commits in flight. */
const TAKES_MAX = 4;

export class Takers {
  readonly #pace = new Pace();
  readonly #first: Taker;
  readonly #all: Taker[];

  constructor(create: (pace: Pace) => Taker) {
    this.#first = create(this.#pace);
    this.#all = [this.#first, ...Array.from({ length: TAKES_MAX - 1 }, () => create(this.#pace))];
  }

  /** A take with settlements is in flight. It does not wait, so further ones can go with the next. */
  get isSettling(): boolean {
    return this.#all.some((taker) => taker.isSettling);
  }

  lists(consumer: Consumer): boolean {
    return this.#all.some((taker) => taker.lists(consumer));
  }

  /** Starts a take for this room, or cancels a waiting one that no longer fits it. */
  offer(room: Offer, suspects: number): void {
    const busy = this.#all.filter((taker) => taker.isBusy);
    if (busy.length === 0) {
      this.#first.offer(room, suspects);
      return;
    }
    for (const taker of busy) taker.offer(room, suspects);
    if (!room.mayOverlap || !this.#pace.isHeldBack || !busy.every((taker) => taker.isJoinable)) return;
    const asked = busy.reduce((sum, taker) => sum + taker.asked(), 0);
    const claims = room.claims
      .map(({ consumer, count }) => ({
        consumer,
        count: busy.reduce((left, taker) => left - taker.asked(consumer), count),
      }))
      .filter(({ count }) => count > 0);
    const total = room.total - asked;
    // The broker pays for each take, so a few free slots wait for more.
    if (claims.length === 0 || total * TAKES_MAX < asked) return;
    const idle = this.#all.find((taker) => !taker.isBusy);
    if (!idle) return;
    for (const taker of busy) taker.noteCompany();
    idle.join({ ...room, total, claims }, busy.some((taker) => taker.awaitsSuspect) ? 0 : suspects);
  }
}

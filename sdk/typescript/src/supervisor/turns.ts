// Keeps a handler's stated concurrency over all homes of its topic.
//
// Every home may ask for the free slots, so an idle or unreachable one costs nothing. A message that then finds none is
// given back. Its home claims an equal part of the slots, as does one that fills its room with several messages, and the
// others leave that part alone. A claim ends when its home has not used its room for a while.

interface Home {
  readonly busySlots: number;
}

const CLAIM_MS = 500;

export class Turns {
  readonly homes = new Set<Home>();
  /** For each home with a claim, oldest first, the time since which it has had room. */
  readonly #claims = new Map<Home, number | undefined>();

  get hasClaims(): boolean {
    return this.#claims.size > 0;
  }

  /** Returns how many of `slots` the other homes use or claim. */
  elsewhere(home: Home, slots: number): number {
    for (const [claimant, since] of this.#claims) {
      if (this.#room(claimant, slots) <= 0) this.#claims.set(claimant, undefined);
      else if (since === undefined) this.#claims.set(claimant, performance.now());
      else if (performance.now() >= since + CLAIM_MS) this.#claims.delete(claimant);
    }
    return this.#elsewhere(home, slots);
  }

  /** Returns how many messages of a take have a slot. */
  admit(home: Home, slots: number, taken: number): number {
    const running = [...this.homes].reduce((sum, { busySlots }) => sum + busySlots, 0);
    const fitting = Math.max(Math.min(taken, slots - running), 0);
    if (fitting > 0) this.#claims.delete(home);
    if (fitting < taken || taken >= Math.max(this.#room(home, slots), 2)) this.#claims.set(home, undefined);
    return fitting;
  }

  #room(home: Home, slots: number): number {
    return slots - home.busySlots - this.#elsewhere(home, slots);
  }

  #elsewhere(home: Home, slots: number): number {
    // The oldest claims get the remainder, so a single slot goes to each home in turn.
    const sharers = [...new Set([...this.#claims.keys(), home])];
    let sum = 0;
    for (const other of this.homes) {
      const part = this.#claims.has(other) ? Math.ceil((slots - sharers.indexOf(other)) / sharers.length) : 0;
      if (other !== home) sum += Math.max(other.busySlots, part);
    }
    return sum;
  }
}

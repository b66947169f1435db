// Times the rounds of a registration: at once after a change, and otherwise at the broker's interval.
//
// One round runs at a time. Only a worker's start and its end wait for one, and not for long.

import { backoffMs } from "../connection.js";
import type { Registration, Served } from "../worker/registration.js";

/** The shortest time between rounds that takes ask for. Each take asks again while a queue's registration is refused. */
const HURRIED_MS = 1000;

export class Heartbeat {
  readonly #registration: Registration;
  readonly #onRound: () => void;
  readonly #queues = new Set<Served>();
  /** They wait for the end of the next round. */
  readonly #waiters: (() => void)[] = [];
  #last: Promise<void> = Promise.resolve();
  /** The round that has been asked for, and has not begun. */
  #next: Promise<void> | undefined;
  #timer: NodeJS.Timeout | undefined;
  #hurriedAt = -Infinity;
  #failures = 0;

  constructor(registration: Registration, onRound: () => void) {
    this.#registration = registration;
    this.#onRound = onRound;
  }

  /** Adds a queue, or notes that its tasks have changed. Resolves once the broker has ruled on them, or the queue has left. */
  async state(queue: Served): Promise<void> {
    this.#queues.add(queue);
    await this.#soon();
    while (this.#failures > 0 && this.#queues.has(queue)) await new Promise<void>((end) => this.#waiters.push(end));
  }

  /** Resolves after an attempt to tell the broker that the worker has left a queue. */
  async leave(queue: Served): Promise<void> {
    if (this.#queues.delete(queue)) await this.#soon();
  }

  /** Notes that the broker may not know the worker. */
  hurry(): void {
    if (this.#queues.size === 0 || performance.now() < this.#hurriedAt + HURRIED_MS) return;
    this.#hurriedAt = performance.now();
    void this.#soon();
  }

  #soon(): Promise<void> {
    return (this.#next ??= this.#last = this.#last.then(() => this.#round()));
  }

  async #round(): Promise<void> {
    this.#next = undefined;
    clearTimeout(this.#timer);
    this.#registration.replace([...this.#queues]);
    this.#failures = (await this.#registration.round()) ? 0 : this.#failures + 1;
    const waitMs = this.#failures > 0 ? backoffMs(this.#failures + 2) : this.#registration.repeatMs;
    if (this.#queues.size > 0) this.#timer = setTimeout(() => void this.#soon(), waitMs).unref();
    for (const end of this.#waiters.splice(0)) end();
    this.#onRound();
  }
}

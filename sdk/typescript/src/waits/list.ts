// One long poll for up to 1,000 jobs, which goes on for as long as any is awaited.
//
// To add jobs, it sends the whole list again under the same name, which makes the broker end the earlier request. So it
// has at most two requests in flight, and closes no socket.

import { clearTimeout, now, setTimeout } from "../clock.js";
import { ATTEMPT_TIMEOUT_MS, type Connection } from "../connection.js";
import { ask, type OnFailure, type Question, QUESTIONS_MAX } from "./state.js";

interface Poll {
  readonly controller: AbortController;
  /** Aborts it if it does not return once it is no longer needed. */
  timer?: NodeJS.Timeout;
}

/** Each listed job costs the broker some microseconds, so a longer list is sent less often. */
const PAUSE_MS_PER_JOB = 0.05;
/** The pause after a poll that has ended without news, as when the broker is stopping. */
const FRUITLESS_PAUSE_MS = 50;
const RETURN_MS = 1000;

/** @internal */
export class WaitList {
  readonly #connection: Connection;
  readonly #onFailure: OnFailure;
  readonly #name = crypto.randomUUID();
  readonly #deadlines = new Map<Question, number>();
  /** The newest is last. */
  #polls: Poll[] = [];
  #sequence = 0;
  #hasChanged = false;
  #sendAt = 0;
  #isScheduled = false;

  constructor(connection: Connection, onFailure: OnFailure) {
    this.#connection = connection;
    this.#onFailure = onFailure;
  }

  get isFull(): boolean {
    return this.#deadlines.size >= QUESTIONS_MAX;
  }

  add(question: Question, deadline: number): void {
    this.#deadlines.set(question, deadline);
    this.#hasChanged = true;
    this.#schedule();
  }

  delete(question: Question): void {
    if (!this.#deadlines.delete(question) || this.#deadlines.size > 0) return;
    // An empty list ends the poll, which would keep the process alive.
    this.#hasChanged = true;
    this.#schedule();
  }

  #schedule(): void {
    const isDue = this.#polls.length === 0 ? this.#deadlines.size > 0 : this.#polls.length === 1 && this.#hasChanged;
    if (!isDue || this.#isScheduled) return;
    this.#isScheduled = true;
    setTimeout(() => void this.#poll(), Math.max(0, this.#sendAt - now()));
  }

  async #poll(): Promise<void> {
    const questions: Question[] = [...this.#deadlines.keys()];
    const poll: Poll = { controller: new AbortController() };
    this.#isScheduled = this.#hasChanged = false;
    if (questions.length === 0 && this.#polls.length === 0) return;
    this.#sendAt = now() + PAUSE_MS_PER_JOB * questions.length;
    this.#polls.forEach(dismiss);
    this.#polls.push(poll);
    if (questions.length === 0) dismiss(poll);

    const waitMs = Math.max(1, Math.ceil(Math.max(...this.#deadlines.values()) - now()));
    const { signal } = poll.controller;
    const ended = await ask(
      this.#connection,
      questions,
      { wait_ms: waitMs, waiter: this.#name, sequence: ++this.#sequence },
      { timeoutMs: waitMs + ATTEMPT_TIMEOUT_MS, lane: "waiting", isLongPoll: true, signal },
    );
    clearTimeout(poll.timer);
    this.#polls = this.#polls.filter((other) => other !== poll);
    if (Array.isArray(ended)) for (const question of ended) this.delete(question);
    if (!poll.timer) {
      // It was the newest, so nothing waits for the remaining jobs now.
      this.#hasChanged = this.#deadlines.size > 0;
      if (!Array.isArray(ended)) this.#onFailure(questions, ended);
      else if (ended.length === 0) this.#sendAt = now() + FRUITLESS_PAUSE_MS;
    }
    this.#schedule();
  }
}

function dismiss(poll: Poll): void {
  poll.timer ??= setTimeout(() => poll.controller.abort(), RETURN_MS);
}

// Serves any number of waits for jobs on one cluster with a bounded number of requests.
//
// A wait gets a long poll of its own if one is free, or else a place in a shared one. If there is neither, it looks its
// job up at intervals, so that jobs that do not finish cannot hide those that do.

import { clearTimeout, now, setTimeout, sleep } from "../clock.js";
import {
  ATTEMPT_TIMEOUT_MS,
  backoffMs,
  type Call,
  type Connection,
  lacksRoute,
  ROUTE_RETRY_MS,
} from "../connection.js";
import { toMs } from "../duration.js";
import type { Lookup, SummaryJson } from "../handle.js";
import { WaitList } from "./list.js";
import { ask, type OnFailure, type Question, QUESTIONS_MAX } from "./state.js";

// The long polls for single jobs, with shared ones and behind a proxy that blocks those.
const OWN_POLLS_MAX = 1;
const UNSHARED_OWN_POLLS_MAX = 32;
const LISTS_MAX = 16;
// The interval of a wait without a long poll grows with the number of waits, which limits the rate of lookups.
const INTERVAL_MS_MIN = 100;
const INTERVAL_MS_PER_WAIT = 0.1;
const UNSHARED_INTERVAL_MS_PER_WAIT = 2;
// So does the pause after a failure, or their retries would occupy the event loop throughout an outage.
const PAUSE_MS_PER_WAIT = 0.4;
const PAUSE_MS_MAX = 2000;

/** @internal */
export class Waits {
  readonly #connection: Connection;
  readonly #lists: WaitList[] = [];
  /** The lookups without a wait, and the timeout of each. */
  readonly #looks = new Map<Question, number>();
  #count = 0;
  #paused = 0;
  #ownPolls = 0;
  #isLooking = false;
  #shareAt = -Infinity;

  constructor(connection: Connection) {
    this.#connection = connection;
  }

  /**
   * Resolves with a job's summary at the latest after `wait`, and at once when it is finished. `getOne` makes a request
   * for a single job. No failed request is repeated.
   */
  async summary(
    { wait = "0ms", ...lookup }: Lookup,
    { timeoutMs, signal }: Partial<Call>,
    getOne: (lookup: Lookup, options: Partial<Call>) => Promise<SummaryJson>,
  ): Promise<SummaryJson> {
    const waitMs = toMs("wait", wait);
    const deadline = now() + waitMs;
    const options = { retryMs: 0, timeoutMs: timeoutMs ? timeoutMs - waitMs : ATTEMPT_TIMEOUT_MS, signal };
    this.#count++;
    try {
      for (;;) {
        signal?.throwIfAborted();
        const leftMs = Math.max(1, Math.ceil(deadline - now()));
        if (this.#ownPolls < (this.#canShare ? OWN_POLLS_MAX : UNSHARED_OWN_POLLS_MAX)) {
          const poll = {
            ...options,
            timeoutMs: leftMs + options.timeoutMs,
            lane: "waiting",
            isLongPoll: true,
          } as const;
          this.#ownPolls++;
          return await getOne({ ...lookup, wait: `${leftMs}ms` }, poll).finally(() => this.#ownPolls--);
        }
        const list = this.#listWithRoom();
        const [awaited, pinned] = list ? await waitIn(list, lookup, leftMs, signal) : [undefined, lookup];
        signal?.throwIfAborted();
        const summary = awaited ?? (await this.#look(pinned, options.timeoutMs)) ?? (await getOne(pinned, options));
        const hasNews = lookup.id === undefined ? summary.id !== null : summary.state === "unknown";
        if (summary.finished || hasNews || now() >= deadline) return summary;
        if (!list) await waitIn(undefined, lookup, Math.min(this.#intervalMs, deadline - now()), signal);
      }
    } finally {
      this.#count--;
    }
  }

  /** Pauses a wait after a failed request. */
  async pause(failures: number, deadline: number): Promise<void> {
    const crowdMs = Math.min((this.#count + ++this.#paused) * PAUSE_MS_PER_WAIT, PAUSE_MS_MAX);
    await sleep(Math.max(0, Math.min(Math.max(backoffMs(failures), crowdMs), deadline - now())));
    this.#paused--;
  }

  get #canShare(): boolean {
    return now() >= this.#shareAt;
  }

  get #intervalMs(): number {
    return Math.max(
      INTERVAL_MS_MIN,
      this.#count * (this.#canShare ? INTERVAL_MS_PER_WAIT : UNSHARED_INTERVAL_MS_PER_WAIT),
    );
  }

  #listWithRoom(): WaitList | undefined {
    if (!this.#canShare) return undefined;
    let list = this.#lists.find(({ isFull }) => !isFull);
    if (!list && this.#lists.length < LISTS_MAX) this.#lists.push((list = new WaitList(this.#connection, this.#fail)));
    return list;
  }

  /** Looks a job up in a shared request. Gives undefined if the broker has none. */
  #look(lookup: Lookup, timeoutMs: number): Promise<SummaryJson | undefined> | undefined {
    if (!this.#canShare) return undefined;
    return new Promise((resolve, reject) => {
      this.#looks.set({ lookup, resolve, reject }, timeoutMs);
      if (!this.#isLooking) void this.#lookAll();
    });
  }

  async #lookAll(): Promise<void> {
    this.#isLooking = true;
    while (this.#looks.size > 0) {
      const questions = [...this.#looks.keys()].slice(0, QUESTIONS_MAX);
      const timeoutMs = Math.min(...questions.map((question) => this.#looks.get(question) ?? Infinity));
      const ended = await ask(this.#connection, questions, {}, { timeoutMs });
      if (Array.isArray(ended)) {
        for (const question of ended) this.#looks.delete(question);
      } else {
        this.#fail(this.#looks.keys(), ended);
        this.#looks.clear();
      }
    }
    this.#isLooking = false;
  }

  readonly #fail: OnFailure = (questions, error) => {
    const isRefused = lacksRoute(error);
    if (isRefused) this.#shareAt = now() + ROUTE_RETRY_MS;
    for (const question of questions) {
      if (isRefused) question.resolve(undefined);
      else question.reject(error);
    }
  };
}

/** Waits for news of a job, the time or the signal. Returns the summary, if any, and the job's latest name. */
async function waitIn(
  list: WaitList | undefined,
  lookup: Lookup,
  ms: number,
  signal: AbortSignal | undefined,
): Promise<[SummaryJson | undefined, Lookup]> {
  signal?.throwIfAborted();
  let question!: Question;
  const news = new Promise<SummaryJson | undefined>((resolve, reject) => (question = { lookup, resolve, reject }));
  const end = () => question.resolve(undefined);
  // A timer may fire up to a millisecond early.
  const timer = setTimeout(end, Math.max(0, Math.ceil(ms)) + 1);
  signal?.addEventListener("abort", end);
  list?.add(question, now() + ms);
  try {
    return [await news, question.lookup];
  } finally {
    clearTimeout(timer);
    signal?.removeEventListener("abort", end);
    list?.delete(question);
  }
}

// Finds the handler for each job of a queue, and makes a job wait if this worker cannot run it.
//
// During a deployment, senders and workers have different code. A job that does not fit is therefore released with a
// delay, which costs no attempt, and soon reaches a newer worker.

import { now } from "../clock.js";
import { TASK_HEADER, taskOf } from "../content.js";
import type { TaskLimits } from "../task.js";
import { cut } from "./outcomes.js";
import type { Settlement, TakenMessageJson } from "./protocol.js";
import type { Route } from "./runner.js";

const ATTEMPTS_DEFAULT = 16;
/** They take 1 ms beyond the longest backoff. */
const DOUBLINGS_MAX = 32;
const WAIT_MS_MAX = 30_000;
/** About an hour. */
const MISMATCH_WAITS_MAX = 124;
const WARNING_INTERVAL_MS = 60_000;
const WARNED_NAMES_MAX = 1000;
const SHOWN_NAME_MAX = 200;

export interface TaskRoute extends Route, Pick<TaskLimits, "timeoutMs" | "backoff"> {
  name: string;
  maxAttempts: number;
}

export class Router {
  readonly #routes = new Map<string, TaskRoute>();
  readonly #maxAttempts: number;
  readonly #warnAt = new Map<string, number>();

  constructor(maxAttempts = ATTEMPTS_DEFAULT) {
    this.#maxAttempts = maxAttempts;
  }

  add(name: string, route: Route, { maxAttempts = this.#maxAttempts, ...limits }: TaskLimits): void {
    this.#routes.set(name, { ...route, ...limits, name, maxAttempts });
  }

  /** Releases a job for 1 s, and for twice as long each further time. */
  postpone(message: TakenMessageJson, problem: string, warn: (text: string) => void): Settlement {
    const name = (taskOf(message) ?? "").slice(0, SHOWN_NAME_MAX);
    if (now() >= (this.#warnAt.get(name) ?? -Infinity)) {
      if (this.#warnAt.size >= WARNED_NAMES_MAX) this.#warnAt.clear();
      this.#warnAt.set(name, now() + WARNING_INTERVAL_MS);
      warn(`offset ${message.offset} waits for a deployment: ${problem}`);
    }
    const delay_ms = Math.min(1000 * 2 ** waits(message), WAIT_MS_MAX);
    return { outcome: "release", delay_ms, task: cut(name), reason: cut(problem) };
  }

  has(name: string): boolean {
    return this.#routes.has(name);
  }

  find(message: TakenMessageJson): TaskRoute | undefined {
    return this.#routes.get(taskOf(message) ?? "");
  }

  /** Returns why no task of this worker matches a message. */
  explainMiss(message: TakenMessageJson): string {
    const name = taskOf(message);
    const hint = "if its code has one, import the task's module";
    return name
      ? `this worker has no task ${JSON.stringify(name.slice(0, SHOWN_NAME_MAX))}; ${hint}`
      : `the header ${TASK_HEADER} is missing`;
  }

  /** Returns true if a message that this worker cannot read may suit a later one. */
  mayWait(message: TakenMessageJson): boolean {
    if (message.damaged || !taskOf(message)) return false;
    return !this.find(message) || waits(message) < MISMATCH_WAITS_MAX;
  }
}

/** Returns the wait that follows if an attempt fails, with jitter, or undefined for the subscription's backoff. */
export function retryDelayMs({ backoff }: TaskRoute, attempt: number): number | undefined {
  if (!backoff) return undefined;
  const waitMs = Math.min(backoff.initialMs * 2 ** Math.min(attempt - 1, DOUBLINGS_MAX), backoff.maxMs);
  return Math.round((waitMs * (1 + Math.random())) / 2);
}

/** Returns the number of earlier deliveries that were not failures. */
function waits({ deliveries, attempt }: TakenMessageJson): number {
  return Math.max(deliveries - attempt, 0);
}

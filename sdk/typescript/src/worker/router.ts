// Finds the handler for each job of a queue, and makes a job wait if this worker cannot run it.
//
// During a deployment, senders and workers have different code. A job that does not fit is therefore released with a
// delay, which costs no attempt, and soon reaches a newer worker.

import { now } from "../clock.js";
import { TASK_HEADER, taskOf } from "../content.js";
import { OUTAGE_CODE } from "../outage.js";
import type { TaskLimits } from "../task.js";
import { MISFIT_WAIT_MS_MAX, misfitWaitMs } from "../unregistered.js";
import { labelOf, nameOf, SHOWN_NAME_MAX } from "./label.js";
import { cut } from "./outcomes.js";
import type { PolicyJson, Roster, Settlement, TakenMessageJson } from "./protocol.js";
import type { Route } from "./runner.js";

const ATTEMPTS_DEFAULT = 16;
const WARNING_INTERVAL_MS = 60_000;
const WARNED_NAMES_MAX = 1000;

export interface TaskRoute extends Route, Pick<TaskLimits, "timeoutMs" | "isTimeoutAnOutage" | "backoff"> {
  name: string;
  maxAttempts: number;
}

export class Router {
  /** Are called when a task is added or removed. */
  readonly listeners: (() => void)[] = [];
  readonly #policies = new Map<string, PolicyJson>();
  #roster: Roster | undefined;
  readonly #routes = new Map<string, TaskRoute>();
  readonly #maxAttempts: number;
  readonly #warnings = new WaitWarnings();

  constructor(maxAttempts = ATTEMPTS_DEFAULT) {
    this.#maxAttempts = maxAttempts;
  }

  add(name: string, route: Route, limits: TaskLimits): void {
    const { maxAttempts, backoff, isOutage, outageMaxMs, flow } = limits;
    this.#routes.set(name, { ...route, ...limits, name, maxAttempts: maxAttempts ?? this.#maxAttempts });
    this.#policies.set(name, {
      task: name,
      max_attempts: maxAttempts,
      backoff_initial_ms: backoff?.initialMs,
      backoff_max_ms: backoff?.maxMs,
      breaker_codes: isOutage && [OUTAGE_CODE],
      outage_max_ms: outageMaxMs,
      ...flow,
    });
    this.#announce();
  }

  remove(name: string): void {
    this.#routes.delete(name);
    this.#policies.delete(name);
    this.#announce();
  }

  /** Returns the same object until the tasks change. */
  get roster(): Roster {
    return (this.#roster ??= { max_attempts: this.#maxAttempts, tasks: [...this.#policies.values()] });
  }

  /** Releases a job for as long as the broker says. One whose task is missing goes on waiting after its hour. */
  postpone(message: TakenMessageJson, problem: string, warn: (text: string) => void): Settlement {
    const name = (taskOf(message) ?? "").slice(0, SHOWN_NAME_MAX);
    if (this.#warnings.isDue(name)) warn(`${labelOf(nameOf(message))} waits for a deployment: ${problem}`);
    const delay_ms = misfitWaitMs(message) || MISFIT_WAIT_MS_MAX;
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
    return name ? explainMissingTask(name) : `the header ${TASK_HEADER} is missing`;
  }

  /** Returns true if a message that this worker cannot read may suit a later one. */
  mayWait(message: TakenMessageJson): boolean {
    if (message.damaged || !taskOf(message)) return false;
    return !this.find(message) || misfitWaitMs(message) > 0;
  }

  #announce(): void {
    this.#roster = undefined;
    for (const listener of this.listeners) listener();
  }
}

/** Spaces the warnings about each task whose jobs wait for a deployment. */
export class WaitWarnings {
  readonly #warnAt = new Map<string, number>();

  isDue(task: string): boolean {
    if (now() < (this.#warnAt.get(task) ?? -Infinity)) return false;
    if (this.#warnAt.size >= WARNED_NAMES_MAX) this.#warnAt.clear();
    this.#warnAt.set(task, now() + WARNING_INTERVAL_MS);
    return true;
  }
}

export function explainMissingTask(name: string): string {
  const shown = JSON.stringify(name.slice(0, SHOWN_NAME_MAX));
  return `this worker has no task ${shown}; if its code has one, import the task's module`;
}

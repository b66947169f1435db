// The rules for a worker that is not registered, because the broker or a proxy refuses that or does not respond.
//
// The worker then counts a task's attempts and computes its backoff. It cannot apply a task's rate, its concurrency or
// its outages, nor see what a send has chosen.

import type { TaskLimits } from "./task.js";
import type { PolicyJson, Settlement, TakenMessageJson } from "./worker/protocol.js";

/** What a task's own settings make of a failure of one attempt. */
export interface AfterFailure {
  /** The task allows no further attempt, although the subscription does. */
  isLastOfTask: boolean;
  retryDelayMs: number | undefined;
}

interface Retries extends Pick<TaskLimits, "backoff"> {
  name: string;
  maxAttempts: number;
}

/** They take 1 ms beyond the longest backoff. */
const DOUBLINGS_MAX = 32;
const NAMED_TASKS_MAX = 10;

/** Returns undefined if the subscription's own rules give the right result. */
export function afterFailureOf(task: Retries, { attempt, last_attempt }: TakenMessageJson): AfterFailure | undefined {
  const isLastOfTask = attempt >= task.maxAttempts && !last_attempt;
  if (!task.backoff) return isLastOfTask ? { isLastOfTask, retryDelayMs: undefined } : undefined;
  const waitMs = Math.min(task.backoff.initialMs * 2 ** Math.min(attempt - 1, DOUBLINGS_MAX), task.backoff.maxMs);
  return { isLastOfTask, retryDelayMs: Math.round((waitMs * (1 + Math.random())) / 2) };
}

/** Gives a nack its task's backoff. That of the last attempt becomes a reject, or the broker would retry it. */
export function withinLimits(settlement: Settlement, after: AfterFailure | undefined): Settlement {
  if (settlement.outcome !== "nack" || !after) return settlement;
  if (!after.isLastOfTask) return { ...settlement, delay_ms: settlement.delay_ms ?? after.retryDelayMs };
  const { reason, code, stack } = settlement;
  return { outcome: "reject", reason, code, ...(stack !== undefined && { stack }) };
}

/** Returns why a job must not run. The broker itself charges the attempt of a job that kills its worker. */
export function exhaustionOf({ name, maxAttempts }: Retries, attempt: number): string | undefined {
  return attempt > maxAttempts ? `the task ${name} has used up its ${maxAttempts} attempts` : undefined;
}

/** Returns a clause about the options of these tasks that only a broker can apply, if they have any. */
export function unappliedOptions(tasks: readonly PolicyJson[]): string | undefined {
  const clauses = tasks.flatMap(({ task, rate, max_in_flight, breaker_codes, outage_max_ms }) => {
    const options = Object.entries({
      rate,
      maxInFlight: max_in_flight,
      outageFor: breaker_codes,
      outageMax: outage_max_ms,
    });
    const stated = options.filter(([, value]) => value !== undefined).map(([name]) => name);
    return stated.length > 0 ? [`${stated.join(" and ")} of the task ${task}`] : [];
  });
  if (clauses.length === 0) return undefined;
  const rest = clauses.splice(NAMED_TASKS_MAX).length;
  return `cannot apply ${clauses.join(", ")}${rest > 0 ? `, nor those of ${rest} more tasks` : ""}`;
}

export const MISFIT_WAIT_MS_MAX = 30_000;
/** About an hour. */
const MISFIT_WAITS_MAX = 124;

/**
 * Returns how long a job that does not fit is to wait, or 0 once it has waited an hour for a deployment. The broker says
 * so only for a task's job. Otherwise every earlier delivery that was no failure counts as such a wait.
 *
 * @internal
 */
export function misfitWaitMs({ misfit_wait_ms, deliveries, attempt }: TakenMessageJson): number {
  const waits = Math.max(deliveries - attempt, 0);
  return misfit_wait_ms ?? (waits < MISFIT_WAITS_MAX ? Math.min(1000 * 2 ** waits, MISFIT_WAIT_MS_MAX) : 0);
}

// The conditions that select messages and dead letters: in the URL, in words, and as command-line flags.

import { parseCount } from "./format.js";
import { leasedWord } from "./session.js";
import { taskFilter } from "./tasks.js";
import { periodOf, periodPhrases } from "./times.js";

/** @import { Conditions } from "../types.js" */

/**
 * @param {Record<string, string>} query
 * @returns {Conditions}
 */
export function conditionsOf(query) {
  const { state, reason, code, error, error_contains, error_shape, failing_for, filter, task, search } = query;
  const filters = [...(task === undefined ? [] : [taskFilter(task)]), ...(filter ? [filter] : [])];
  const conditions = {
    state,
    reason,
    error,
    error_contains,
    error_shape,
    failing_for,
    search,
    ...periodOf(query),
    filter: filters.length > 0 ? filters : undefined,
  };
  return { ...conditions, code: code === undefined ? undefined : parseCount(code, "the code") };
}

/**
 * Returns a phrase for each condition.
 * @param {Conditions} conditions
 */
export function describe({
  state,
  reason,
  code,
  error,
  error_contains: part,
  error_shape: shape,
  failing_for: age,
  filter = [],
  search,
  since,
  until,
}) {
  return [
    state && `state ${state === "leased" ? leasedWord().toLowerCase() : state}`,
    reason && `reason ${reason}`,
    code !== undefined && (Number(code) === 0 ? "no code" : `code ${code}`),
    error !== undefined && (error === "" ? "no error text" : `error “${error}”`),
    part && `error containing “${part}”`,
    shape !== undefined && `error like “${shape}”`,
    age && `outage errors for ${age} or more`,
    ...filter.map((one) => `header ${one}`),
    search && `text “${search}”`,
    ...periodPhrases({ since, until }).map((phrase) => `time ${phrase}`),
  ].filter((phrase) => typeof phrase === "string" && phrase !== "");
}

/** @param {Conditions} conditions */
export const flagsOf = ({ error_contains: part, error_shape: shape, failing_for: age, ...rest }) => ({
  ...rest,
  "error-contains": part,
  "error-shape": shape,
  "failing-for": age,
});

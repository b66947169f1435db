// Lists a subscription's settings.

import { command } from "../lib/command.js";
import { h } from "../lib/dom.js";
import { count, exactDuration, plural, rateText, sinceStart } from "../lib/format.js";
import { allows } from "../lib/session.js";
import { ATTEMPTS_UNLIMITED } from "../lib/tasks.js";
import { copyable, facts, muted } from "./widgets.js";

/** @import { Child } from "../lib/dom.js" */
/** @import { Activity, Rules } from "../types.js" */

/** @type {(sub: Activity, rules: Rules, options: {isByTask: boolean, countedSince: string | null}) => HTMLElement} */
export function settingFacts(sub, rules, { isByTask, countedSince }) {
  const { config, mode, floor, dead_letter: deadLetter, breaker, lanes } = sub;
  const none = () => muted("none");
  const position = /** @type {[string, string]} */ (["Finished below", `offset ${floor}`]);
  /** @type {[string, Child]} */
  const expiry = ["Deleted when idle for", rules.expire_after_ms ? exactDuration(rules.expire_after_ms) : null];
  if (mode === "stream") return facts([position, ["Lease", exactDuration(config.lease_ms)], expiry]);
  const triggers = [
    rules.breaker_after && `after ${plural(rules.breaker_after, "failure")}`,
    rules.breaker_codes?.length && `at code ${rules.breaker_codes.join(", ")}`,
  ];
  const cap = config.max_attempts < ATTEMPTS_UNLIMITED ? `, and at most ${count(config.max_attempts)}` : "";
  const keyRate = rules.rate_per_key_per_hour;
  const isFair = rules.fair || rules.max_in_flight_per_key || (keyRate && !rules.order_by_key);
  return facts([
    ...pushFacts(sub, rules),
    ["Order", rules.order_by_key && `by key; a dead letter ${rules.block_key_on_dead ? "blocks" : "frees"} its key`],
    ["Fair sharing", isFair ? "by key" : null],
    ["Max in flight per key", rules.max_in_flight_per_key ? count(rules.max_in_flight_per_key) : null],
    ["Rate limit per key", keyRate ? rateText(keyRate, rules.rate_per_key_per_day) : null],
    ["Priorities", rules.priorities && "highest first"],
    ["Filter", rules.filter?.map((condition) => h("div", {}, h("code", {}, condition)))],
    [`Filtered ${sinceStart(countedSince)}`, rules.filter && count(lanes?.filtered ?? 0)],
    ["Order of tasks", isByTask && (rules.task_order ?? "auto")],
    ["Max attempts", isByTask ? `set by each task${cap}` : count(config.max_attempts)],
    ["Max deliveries", count(config.max_deliveries)],
    ["Max age", config.max_age_ms === null ? none() : exactDuration(config.max_age_ms)],
    ["Rate limit", rules.rate_per_hour ? rateText(rules.rate_per_hour, rules.rate_per_day) : none()],
    [
      "Circuit breaker",
      breaker ? `opens ${triggers.filter(Boolean).join(" or ")}` : isByTask ? "set by each task" : none(),
    ],
    [
      "Max in flight",
      count(breaker?.in_flight_limit ?? config.max_in_flight) +
        (breaker?.in_flight_limit ? ", rising after an outage" : ""),
    ],
    ["Max waiting retries", rules.max_retrying ? count(rules.max_retrying) : null],
    ["Processing timeout", exactDuration(config.processing_timeout_ms)],
    ["Lease", exactDuration(config.lease_ms)],
    ["Expired messages", rules.drop_expired ? "dropped" : null],
    ["Dead-letter topic", deadLetter || null],
    expiry,
    position,
  ]);
}

/** @type {(sub: Activity, rules: Rules) => [Child, Child][]} */
function pushFacts({ topic, name }, rules) {
  if (!rules.push_url) return [];
  const secret = allows("admin", topic) && copyable(command("subscription push-secret", [topic, name]));
  return [
    ["Pushes to", h("code.wrapped", {}, rules.push_url)],
    ["Push timeout", rules.push_timeout_ms ? exactDuration(rules.push_timeout_ms) : null],
    ["Push concurrency", rules.push_concurrency ? count(rules.push_concurrency) : null],
    ["Dead-letters at statuses", rules.push_reject_codes?.join(", ")],
    ["Push secret", secret],
  ];
}

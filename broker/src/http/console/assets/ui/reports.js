// Shows what a message's handlers have reported: its result, its progress and its stack traces.

import { h } from "../lib/dom.js";
import { indent } from "../lib/json.js";
import { card, errorBox, muted } from "./widgets.js";

/** @import { Explanation } from "../types.js" */

/** @param {Explanation} story */
export function reportCards({ result, result_error, progress }) {
  return [
    progress !== null && card("Progress", {}, jsonBox(progress, "progress")),
    result !== null && card("Result", {}, jsonBox(result, "result")),
    result_error !== null && card("Result", {}, muted("It cannot be shown."), errorBox(result_error)),
  ];
}

/**
 * Returns the stack trace of the failure at this time, folded, if it has one.
 * @type {(stacks: Explanation["stacks"], at: string) => HTMLElement | undefined}
 */
export function stackTrace(stacks, at) {
  const stack = stacks.find(({ failed_at }) => failed_at.includes(at));
  return stack && h("details", {}, h("summary", {}, "Stack trace"), h("pre.body", { tabindex: 0 }, stack.text));
}

/** @type {(value: unknown, key: string) => HTMLElement} */
function jsonBox(value, key) {
  const tokens = Array.from(indent(JSON.stringify(value)), ({ kind, text }) =>
    kind ? h(`span.${kind}`, {}, text) : text,
  );
  return h("pre.body.json", { tabindex: 0, "data-key": key }, tokens);
}

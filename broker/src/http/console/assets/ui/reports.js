// Shows what a message's handlers have reported: its result, its progress, its saved values and its stack traces.

import { h } from "../lib/dom.js";
import { size } from "../lib/format.js";
import { indent } from "../lib/json.js";
import { table } from "./table.js";
import { card, errorBox, muted, time } from "./widgets.js";

/** @import { Explanation, SavedValue } from "../types.js" */

/** @param {Explanation} story */
export function reportCards({ result, result_error, progress }) {
  return [
    progress !== "null" && card("Progress", {}, jsonBox(progress, "progress")),
    result !== "null" && card("Result", {}, jsonBox(result, "result")),
    result_error !== null && card("Result", {}, muted("It cannot be shown."), errorBox(result_error)),
  ];
}

/** @param {Explanation} story */
export function savedCards({ saved }) {
  const [steps, values] = [true, false].map((isStep) => (saved ?? []).filter(({ step }) => step === isStep));
  return [savedCard("Finished steps", "Finished", steps), savedCard("Saved values", "Saved", values)];
}

/** @type {(title: string, event: string, rows: SavedValue[]) => HTMLElement | false} */
function savedCard(title, event, rows) {
  // The broker leaves out a large value, and all of them for a token that may not read results.
  const value = (/** @type {SavedValue} */ row) =>
    "value" in row ? h("code", {}, String(row.value)) : muted(`${size(row.bytes)}, not shown`);
  const list = table(rows, (row) => row.name, [
    { label: "Name", kind: "main", cell: (row) => h("div.capped", {}, row.name) },
    { label: "Value", kind: "text", cell: (row) => h("div.wrapped", {}, value(row)) },
    { label: event, kind: "number", cell: (row) => time(row.at) },
  ]);
  return rows.length > 0 && card(title, { isFlush: true }, h("div.saved", { tabindex: 0 }, list));
}

/**
 * Returns the stack trace of the failure at this time, folded, if it has one.
 * @type {(stacks: Explanation["stacks"], at: string) => HTMLElement | undefined}
 */
export function stackTrace(stacks, at) {
  const stack = stacks.find(({ failed_at }) => failed_at.includes(at));
  return stack && h("details", {}, h("summary", {}, "Stack trace"), h("pre.body", { tabindex: 0 }, stack.text));
}

/** @type {(json: unknown, key: string) => HTMLElement} */
function jsonBox(json, key) {
  const tokens = Array.from(indent(String(json)), ({ kind, text }) => (kind ? h(`span.${kind}`, {}, text) : text));
  return h("pre.body.json", { tabindex: 0, "data-key": key }, tokens);
}

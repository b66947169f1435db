// Builds form fields from the table of settings, and turns their text into a request. The broker parses the text.

import { exactDuration, exactSize, rateText } from "./format.js";

/** @import { Flags } from "./command.js" */
/** @import { Setting, TaskSetting } from "./settings-table.js" */
/** @import { Field, Values } from "../ui/form.js" */
/** @typedef {{config?: any, rules?: any}} Stored The settings in a response. A new object has none. */
/** @typedef {Record<string, string | string[]>} Change */

/** @type {(setting: Setting, stored: Stored) => Field} */
export function fieldOf(setting, stored) {
  const { name, label, kind, words, byDefault } = setting;
  const field = { name, label, value: textOf(setting, stored) };
  switch (kind) {
    case "text":
      return field;
    case "filter":
      return {
        ...field,
        rows: 2,
        placeholder: "region=eu,us",
        hint: "One condition on each line. A message that fails one is finished without a delivery.",
      };
    case "flag":
      return { ...field, isHalf: true, options: { false: "Off", true: "On" } };
    case "choice":
      return { ...field, options: Object.fromEntries(words) };
    default:
      return { ...field, isHalf: true, placeholder: byDefault };
  }
}

/**
 * Turns the fields that have been edited into a request. An emptied field returns to its default.
 * @param {Setting[]} settings
 * @param {Values} edits
 * @param {string} [path] `TOPIC.NAME`, for the default dead-letter topic.
 * @returns {Change}
 */
export function changeOf(settings, edits, path = "") {
  const edited = settings.filter(({ name }) => name in edits);
  const setsBackoff = edited.some(({ name, field }) => field === "backoff" && edits[name] !== "");
  /** @type {(setting: Setting) => [string, string | string[]][]} */
  const entries = ({ name, field, kind, takesNone, byDefault }) => {
    const text = edits[name];
    if (kind === "filter") return [[name, lines(text)]];
    if (kind === "text" || text !== "") return [[name, text]];
    if (field === "backoff" && setsBackoff) return [];
    // Without its list or its fixed wait, a backoff is the default one.
    if (field === "backoff" && byDefault === "none") {
      return settings.flatMap((one) => (one.name === "backoff_initial" ? [[one.name, one.byDefault]] : []));
    }
    return [[name, takesNone ? "none" : byDefault.replace("TOPIC.NAME", path)]];
  };
  return Object.fromEntries(edited.flatMap(entries));
}

/** @type {(change: Change) => Flags} */
export const flagsOf = (change) => ({
  ...Object.fromEntries(Object.entries(change).map(([name, value]) => [name.replaceAll("_", "-"), value])),
  "no-filter": change.filter?.length === 0,
});

/**
 * Returns a setting's value as its field holds it.
 * @type {(setting: Setting, stored: Stored) => string}
 */
function textOf(setting, stored) {
  const { name, field, group, kind, words, byDefault } = setting;
  const whole = stored[group]?.[field];
  const value = field === "backoff" && whole ? partsOf(whole)[name] : whole;
  if (value === null || value === undefined) return kind === "flag" || kind === "choice" ? byDefault : "";
  switch (kind) {
    case "text":
      // A box of one line would drop the line breaks.
      return value.replace(/[\r\n]+/g, " ");
    case "filter":
      // Without quotes, `none` would remove the filter.
      return value.join("\n").replace(/^none$/gim, '@"$&"');
    case "duration":
      return [value].flat().map(exactDuration).join(",");
    case "size":
      return exactSize(value);
    case "rate":
      return rateText(value, stored[group][field.replace(/hour$/, "day")]);
    case "choice":
      return typeof value === "boolean" ? words[Number(value)][0] : value.replaceAll("_", "-");
    default:
      return String(value);
  }
}

/**
 * Returns the value that a task has in force, as people write it.
 * @type {(setting: TaskSetting, task: any) => string}
 */
export function taskSettingText({ name, field, kind }, task) {
  if (task[field] === null) return "";
  return kind === "duration" ? exactDuration(task[field]) : String(task[name]);
}

/** @type {(backoff: any) => Record<string, unknown>} */
const partsOf = ({ exponential, fixed, list }) => ({
  backoff_initial: exponential?.initial_ms,
  backoff_multiplier: exponential && exponential.multiplier_milli / 1_000,
  backoff_max: exponential?.max_ms,
  backoff_list: list?.waits_ms,
  backoff_fixed: fixed?.wait_ms,
});

const lines = (/** @type {string} */ text) =>
  text
    .split("\n")
    .map((line) => line.trim())
    .filter(Boolean);

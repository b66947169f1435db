// Creates, edits, pauses, runs and deletes schedules.

import { call, pathOf } from "../lib/api.js";
import { command, quote } from "../lib/command.js";
import { exactDuration } from "../lib/format.js";
import { go, href } from "../lib/location.js";
import { openAction, openEdit } from "../ui/dialog.js";
import { editor } from "./editor.js";

/** @import { Field, Values } from "../ui/form.js" */
/** @import { Content, Schedule } from "../types.js" */
/** @typedef {Record<string, string | number | null | undefined>} Settings The fields of a request. */

export const MISSED = { latest: "Fire once, for the newest", skip: "Skip those over a minute old" };
export const OVERLAP = { allow: "Fire anyway", skip: "Skip the occurrence" };
const PRIORITIES = { none: "None", ...Object.fromEntries(Array.from("0123456789", (digit) => [digit, digit])) };

/** @param {string} [topic] */
export function createSchedule(topic = "") {
  const { fields, changes } = editor({});
  openAction({
    title: "New schedule",
    confirm: "Create",
    omitsUnedited: true,
    fields: [
      { name: "name", label: "Name", isRequired: true, isHalf: true },
      { name: "topic", label: "Topic", value: topic, isRequired: true, isHalf: true },
      ...settingFields(),
      ...fields.map(shorter),
    ],
    command: (values) =>
      commandFor("create", [values.name, values.topic ?? topic], settings(values), () => changes(values)),
    async run(values) {
      const body = { topic: values.topic ?? topic, ...settings(values), ...changes(values) };
      await call("PUT", pathOf("schedules", values.name), { body });
      go(href(["schedules", values.name]));
      return `Created ${values.name}.`;
    },
  });
}

/** @param {Schedule} schedule It must have its message. */
export function editSchedule(schedule) {
  const { fields, changes } = editor(schedule.message ?? {});
  const all = [...settingFields(schedule), ...fields.map(shorter)];
  openEdit({
    title: `Edit ${schedule.name}`,
    intro: "Only a different timing moves the next occurrence.",
    fields: all,
    command: (edits) => commandFor("update", [schedule.name], settings(edits), () => changes(edits)),
    async preview(edits) {
      const labels = all.filter(({ name, type }) => name in edits && !type).map(({ label }) => `“${label}”`);
      return { text: `This changes ${labels.join(", ") || "nothing"}.`, isPointless: labels.length === 0 };
    },
    async run(edits) {
      await call("PATCH", pathOf("schedules", schedule.name), { body: { ...settings(edits), ...changes(edits) } });
      return `Saved ${schedule.name}.`;
    },
  });
}

/** @param {Schedule} schedule */
export function togglePause({ name, paused }) {
  const [verb, label, done] = paused ? ["resume", "Resume", "Resumed"] : ["pause", "Pause", "Paused"];
  openAction({
    title: `${label} ${name}`,
    intro: paused
      ? "It goes on with its first occurrence from now on."
      : "Its occurrences are dropped until it is resumed.",
    confirm: label,
    command: () => command(`schedule ${verb}`, [name]),
    run: () => call("POST", pathOf("schedules", name, verb)).then(() => `${done} ${name}.`),
  });
}

/** @param {Schedule} schedule */
export function runNow({ name, topic }) {
  openAction({
    title: `Run ${name} now`,
    intro: `Its message is published to ${topic}, even if it is paused or the last one is unfinished.`,
    confirm: "Publish 1 message",
    command: () => command("schedule run-now", [name]),
    run: () =>
      call("POST", pathOf("schedules", name, "run-now")).then((ran) => `Published it, at offset ${ran.last_offset}.`),
  });
}

/** @param {Schedule} schedule */
export function deleteSchedule({ name }) {
  openAction({
    title: `Delete ${name}`,
    intro: "The messages that it has published stay. This cannot be undone.",
    confirm: "Delete 1 schedule",
    isDestructive: true,
    command: () => command("schedule delete", [name]),
    async run() {
      await call("DELETE", pathOf("schedules", name));
      go("#/schedules");
      return `Deleted ${name}.`;
    },
  });
}

/** @type {(field: Field) => Field} */
const shorter = (field) => (field.name === "payload" ? { ...field, rows: 3 } : field);

/** @type {(schedule?: Schedule) => Field[]} */
function settingFields(schedule) {
  const when = schedule?.every_ms ? exactDuration(schedule.every_ms) : (schedule?.cron ?? "");
  const hint = "A cron expression such as 0 9 * * 1-5, or an interval such as 5m.";
  const priority = String(schedule?.message?.priority ?? "none");
  return [
    // With this name, the broker's refusal of an interval points to the field.
    { name: "every", label: "When", value: when, hint, isRequired: true },
    { name: "zone", label: "Time zone", value: schedule?.time_zone ?? "", placeholder: "UTC", isHalf: true },
    { name: "priority", label: "Priority", value: priority, options: PRIORITIES, isHalf: true },
    { name: "missed", label: "Missed occurrences", value: schedule?.missed, options: MISSED, isHalf: true },
    { name: "overlap", label: "While one is unfinished", value: schedule?.overlap, options: OVERLAP, isHalf: true },
  ];
}

/** @type {(edits: Values) => Settings} */
function settings({ every: when, zone, missed, overlap, priority }) {
  // An interval may have spaces too, as in `1h 30m`, but it starts with a number and a unit.
  const isInterval = /^([\d.]+ ?[a-z]|P|\d+$)/i.test(when ?? "");
  const emptiedZone = isInterval ? undefined : "UTC";
  return {
    [isInterval ? "every" : "cron"]: when,
    time_zone: zone === "" ? emptiedZone : zone,
    missed,
    overlap,
    priority: priority === "none" ? null : priority && Number(priority),
  };
}

/**
 * Returns no command if the headers are invalid, or if a key or a header is binary, because flags take only text.
 * @type {(verb: string, operands: string[], given: Settings, edited: () => Content) => string}
 */
function commandFor(verb, operands, given, edited) {
  let message;
  try {
    message = edited();
  } catch {
    return "";
  }
  const { payload, payload_base64: encoded, key, header_list: headers } = message;
  if (message.key_base64 !== undefined || headers?.some((one) => one.value === undefined)) return "";
  const { cron, time_zone: tz, every, missed, overlap, priority } = given;
  const text = command(`schedule ${verb}`, typeof payload === "string" ? [...operands, payload] : operands, {
    cron,
    tz,
    every,
    missed,
    overlap,
    priority: priority === null ? "none" : priority,
    key,
    header: headers?.map(({ name, value }) => `${name}=${value}`),
    "allow-empty": (payload ?? encoded) === "",
    "no-headers": verb === "update" && headers?.length === 0,
    "payload-file": encoded !== undefined && "-",
  });
  return encoded === undefined ? text : `printf %s ${quote(encoded)} | base64 -d | ${text}`;
}

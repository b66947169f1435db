// Reads a past time as people write it, such as `14:05`, `yesterday 2pm` or `2h ago`. The broker guesses no time zone,
// so the browser supplies its own. `cli/src/values/past.rs` does the same for the command line.

import { UNITS_MS, localTime, now } from "./format.js";

/** @typedef {{since?: string, until?: string}} Period Both are in RFC 3339. */

const SPAN_PART = /(\d+)\s*(ms|s(?:ec(?:ond)?s?)?|m(?:in(?:ute)?s?)?|h(?:ours?)?|d(?:ays?)?)(?![a-z])\s*/g;
const DAY = /(?<day>today|yesterday|\d{4}-\d\d-\d\d)?(?:t|\s*(?:at\s+)?)/.source;
const CLOCK = /(?<clock>\d\d?(?::\d\d(?::\d\d(?:\.\d+)?)?|(?=\s*[ap]m)))?\s*(?<half>[ap]m)?/.source;
const ZONE = /\s*(?<zone>z|utc|gmt|[+-]\d\d:?\d\d)?/.source;
const TIME = new RegExp(`^${DAY}${CLOCK}${ZONE}$`);
const RANGE = /(?:^|[a-z] )(\d\d?:\d\d)\s*[-–]\s*(\d\d?:\d\d)$/;

/** Returns the name of the browser's time zone. */
export const zoneName = () => Intl.DateTimeFormat().resolvedOptions().timeZone;

/**
 * Returns a time in RFC 3339, with the browser's offset. A time of day without a date is the last one up to `latest`.
 * @param {string} text
 */
export function parsePast(text, latest = now()) {
  const lower = text.trim().toLowerCase();
  const [, start, end] = RANGE.exec(lower) ?? [];
  if (start && start.padStart(5, "0") < end.padStart(5, "0")) {
    throw new Error(`“${text}” may be a range; give each end its own field, or write an offset as in 9:00-1000`);
  }
  const time = lower === "now" ? now() : (ago(lower) ?? absolute(lower, latest));
  if (!(time >= 0)) {
    throw new Error(`“${text}” is no valid time; write one like 14:05, yesterday 2pm, 2h ago or 2026-01-31 14:05 UTC`);
  }
  const offset = -new Date(time).getTimezoneOffset();
  const local = new Date(time + offset * UNITS_MS.m).toISOString().replace(/(\.000)?Z$/, "");
  const zone = new Date(Math.abs(offset) * UNITS_MS.m).toISOString().slice(11, 16);
  return `${local}${offset < 0 ? "-" : "+"}${zone}`;
}

/**
 * Returns the target of a seek or a replay as the broker takes it. A time that needs the browser's date or zone gets
 * them, and anything else is left to the broker.
 * @param {string} text
 */
export function positionOf(text) {
  const { day, clock, zone } = TIME.exec(text.toLowerCase())?.groups ?? {};
  const isComplete = zone && /^\d/.test(day ?? "");
  return (day || clock) && !isComplete ? parsePast(text) : text;
}

/**
 * Reads the ends of a period, either of which may be empty. If the start names a day or a time, an end without a date is
 * the next such time, up to the end of today.
 * @param {Record<string, string | undefined>} entered
 * @returns {Period}
 */
export function periodOf(entered) {
  const since = entered.since ? parsePast(entered.since) : undefined;
  const isNamed = since && ago(String(entered.since).trim().toLowerCase()) === null;
  const endOfToday = new Date(now()).setHours(23, 59, 59, 999);
  const latest = isNamed ? Math.min(Date.parse(since) + UNITS_MS.d, endOfToday) : now();
  const until = entered.until ? parsePast(entered.until, latest) : undefined;
  if (since && until && Date.parse(until) <= Date.parse(since)) {
    throw new Error(`the period must end after its start, but it reads ${periodPhrases({ since, until }).join(", ")}`);
  }
  return { since, until };
}

/**
 * Returns a phrase for each end of a period, with the time zone.
 * @param {Period} period
 */
export const periodPhrases = ({ since, until }) => [
  ...(since ? [`since ${localTime(since)}`] : []),
  ...(until ? [`until ${localTime(until)}`] : []),
];

/**
 * Reads a duration, with or without `ago`, as the whole second that long before now.
 * @param {string} text
 */
function ago(text) {
  const span = text.replace(/\s*ago$/, "");
  if (span === "" || span.replace(SPAN_PART, "") !== "") return null;
  const parts = Array.from(span.matchAll(SPAN_PART), ([, n, unit]) => +n * (UNITS_MS[unit] ?? UNITS_MS[unit[0]]));
  return Math.floor(parts.reduce((time, ms) => time - ms, now()) / 1_000) * 1_000;
}

/**
 * Reads a day, a time of day or both, with an optional zone. Returns NaN for anything else.
 * @param {string} text
 * @param {number} latest
 */
function absolute(text, latest) {
  const { day, clock, half, zone } = TIME.exec(text)?.groups ?? {};
  const [hour, minute = 0, second = 0] = (clock ?? "0").split(":").map(Number);
  const hasHour = half ? hour >= 1 && hour <= 12 : hour < 24;
  if (!(day || clock) || !hasHour || minute >= 60 || second >= 60) return NaN;
  const sinceMidnight = ((half ? (hour % 12) + (half === "pm" ? 12 : 0) : hour) * 3_600 + minute * 60 + second) * 1_000;
  const fixed = zone && (/\d/.test(zone) ? zone.replace(/:?(\d\d)$/, ":$1") : "Z");
  const offsetMs = fixed ? -Date.parse(`1970-01-01T00:00${fixed}`) : -new Date(now()).getTimezoneOffset() * UNITS_MS.m;
  if (Number.isNaN(offsetMs)) return NaN;
  const dateOf = (/** @type {number} */ ms) => new Date(ms).toISOString().slice(0, 10);
  const on = (/** @type {string} */ date) => {
    const midnight = Date.parse(date);
    // A date such as the 30th of February would run over into the next month.
    if (Number.isNaN(midnight) || dateOf(midnight) !== date) return NaN;
    return Date.parse(new Date(midnight + sinceMidnight).toISOString().replace("Z", fixed || ""));
  };
  const anchor = day === undefined ? latest : now();
  const [today, yesterday] = [0, UNITS_MS.d].map((ms) => on(dateOf(anchor + offsetMs - ms)));
  if (day === undefined) return today <= latest ? today : yesterday;
  return { today, yesterday }[day] ?? on(day);
}

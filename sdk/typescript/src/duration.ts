// Durations as the library takes them.

/** A number of milliseconds, or text with the units `ms`, `s`, `m`, `h` and `d`, such as `"500ms"` or `"2h30m"`. */
export type Duration = number | string;

const UNIT_MS: Record<string, number> = { ms: 1, s: 1000, m: 60_000, h: 3_600_000, d: 86_400_000 };
const AT_MS_MAX = 366 * 86_400_000;
const PART = /(\d+(?:\.\d+)?)(ms|s|m|h|d)/g;

/** The longest delay that `setTimeout` honors. It fires at once for a longer one. */
export const TIMER_MS_MAX = 2 ** 31 - 1;

/** Returns a duration in whole milliseconds. `name` names the option in an error. */
export function toMs(name: string, duration: Duration, maxMs = Number.MAX_SAFE_INTEGER): number {
  const ms = typeof duration === "string" ? parse(duration) : duration;
  if (!Number.isFinite(ms) || ms < 0) {
    throw new RangeError(`${name} is "${duration}", but must be a number of milliseconds or a duration such as "30s"`);
  }
  if (ms > maxMs) throw new RangeError(`${name} is ${ms} ms, but the limit is ${maxMs} ms`);
  return Math.round(ms);
}

/** Like `toMs`, but a negative number, as computed from a time that has passed, means now. */
export function toDelayMs(name: string, delay: Duration, maxMs?: number): number {
  const ms = typeof delay === "string" && delay.startsWith("-") ? -parse(delay.slice(1)) : delay;
  return typeof ms === "number" && Number.isFinite(ms) && ms <= 0 ? 0 : toMs(name, delay, maxMs);
}

/** Returns a message's delay, if it has one. `at` is converted by this machine's clock. */
export function delayMsOf(
  { delay, at }: { delay?: Duration | undefined; at?: Date | undefined },
  maxMs?: number,
): number | undefined {
  if (at === undefined) return delay === undefined ? undefined : toDelayMs("delay", delay, maxMs);
  if (delay !== undefined) throw new TypeError("give either delay or at, not both");
  // `instanceof` would refuse a date from another realm, as under Jest.
  const ms = Object.prototype.toString.call(at) === "[object Date]" ? at.getTime() : NaN;
  if (Number.isNaN(ms)) throw new TypeError(`at must be a valid Date, not ${String(at)}`);
  if (ms - Date.now() > AT_MS_MAX) throw new RangeError(`at is ${at.toISOString()}, but the limit is 366 days ahead`);
  return toDelayMs("the time until at", ms - Date.now(), maxMs);
}

function parse(text: string): number {
  if (text === "" || text.replace(PART, "") !== "") return NaN;
  return [...text.matchAll(PART)].reduce((ms, [, count, unit = ""]) => ms + Number(count) * (UNIT_MS[unit] ?? NaN), 0);
}

// Checks the schedule of a task, and gives it the form in which it is declared.

import { type Duration, toMs } from "./duration.js";
import { checkHeaderObject } from "./message.js";
import { type SettingsJson, snakeCase } from "./settings.js";

export interface Timing {
  /** Runs it at the times of a cron expression, such as `"0 3 * * *"`. */
  cron?: string | undefined;
  /** The IANA zone of `cron`. Default: UTC. */
  timeZone?: string | undefined;
  /** Runs it at an interval, in place of `cron`. */
  every?: Duration | undefined;
  /** `false` switches the schedule off, which removing it from the code does not. Default: `true`. */
  enabled?: boolean | undefined;
}

export interface ScheduleSettings<T> extends Timing {
  /** The data of each job. Default: `{}`. */
  data?: T | undefined;
  /** Whether the newest occurrence that the broker has missed still runs. Default: `"latest"`, which it does. */
  missed?: "latest" | "skip" | undefined;
  /** Whether an occurrence runs while an earlier job is unfinished. Default: `"allow"`. */
  overlap?: "allow" | "skip" | undefined;
  headers?: Readonly<Record<string, string>> | undefined;
  key?: string | undefined;
  priority?: number | undefined;
}

const NAMES: readonly string[] = [
  "cron",
  "timeZone",
  "every",
  "enabled",
  "data",
  "missed",
  "overlap",
  "headers",
  "key",
  "priority",
] satisfies (keyof ScheduleSettings<object>)[];

/** Returns the fields of a schedule, apart from its name, its topic and its job. The broker checks their values. */
export function scheduleJson(name: string, settings: Omit<ScheduleSettings<never>, "data">): SettingsJson {
  if (typeof name !== "string" || !/^[\w.-]{1,200}$/.test(name)) {
    const rule = "a schedule's name has 1 to 200 letters, digits, '-', '_' and '.'";
    throw new TypeError(`${rule}, unlike ${JSON.stringify(name)}; choose one with task.schedule(name, ...)`);
  }
  const unknown = Object.keys(settings).find((setting) => !NAMES.includes(setting));
  if (unknown !== undefined) {
    throw new TypeError(`${unknown} is not a setting of a schedule, which has ${NAMES.join(", ")}`);
  }
  const { cron, timeZone, every } = settings;
  if (every === undefined ? cron === undefined : cron !== undefined || timeZone !== undefined) {
    throw new TypeError(`the schedule ${name} needs either cron, with an optional timeZone, or every`);
  }
  const { enabled = true, headers = {}, ...others } = settings;
  if (typeof enabled !== "boolean") {
    throw new TypeError(`enabled of the schedule ${name} must be true or false, not ${JSON.stringify(enabled)}`);
  }
  checkHeaderObject(headers);
  if (Object.values(headers).some((value) => typeof value !== "string")) {
    throw new TypeError(`the headers of the schedule ${name} must be strings`);
  }
  const json = Object.fromEntries(Object.entries(others).map(([setting, value]) => [snakeCase(setting), value]));
  return { ...json, ...(every !== undefined && { every: `${toMs("every", every)}ms` }), paused: !enabled };
}

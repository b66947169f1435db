// The schedules that a program creates while it runs.
//
// The broker knows each as QUEUE.run-time.NAME, so these calls never touch a declared schedule. A schedule stays on the
// home that has it, because a second copy would double its jobs.

import type { Client } from "./client.js";
import { type ContentJson, taskOf } from "./content.js";
import { ErrorCode, MillpondError, toMillpondError } from "./errors.js";
import { homesOf, isMissingQueue, type Place } from "./job-list.js";
import { contentOf, type JobRecord } from "./job-record.js";
import { listAll } from "./pages.js";
import type { SettingsJson } from "./settings.js";

export interface ScheduleRecord<T = unknown> extends Pick<
  JobRecord<T>,
  "queue" | "cluster" | "task" | "data" | "payload" | "key" | "headers"
> {
  name: string;
  cron: string | undefined;
  timeZone: string | undefined;
  /** The interval in milliseconds. */
  every: number | undefined;
  enabled: boolean;
  missed: "latest" | "skip";
  overlap: "allow" | "skip";
  priority: number | undefined;
  /** The next occurrence, unless the schedule is off. */
  nextAt: Date | undefined;
  lastJobId: string | undefined;
}

/** @internal */
export interface ScheduleJson extends Pick<ScheduleRecord, "name" | "missed" | "overlap"> {
  topic: string;
  task?: string | null;
  cron?: string | null;
  time_zone?: string | null;
  every_ms?: number | null;
  paused?: boolean;
  next_at?: string | null;
  last_job?: { id: string } | null;
  warnings?: string[];
  message: ContentJson & { priority?: number | null };
}

const NAME_BYTES_MAX = 200;
const LAST_NAME = "z".repeat(NAME_BYTES_MAX);
const TRIES_MAX = 5;
/** An update keeps whatever it does not mention. */
const DEFAULTS = { missed: "latest", overlap: "allow", key: "", priority: null };

/** @internal */
export async function setSchedule<T>(place: Place<T>, name: string, given: SettingsJson): Promise<ScheduleRecord<T>> {
  const stored = storedName(place, name);
  const { client, queue: topic } = place;
  const stated = Object.entries(given).filter(([, value]) => value !== undefined && value !== null);
  const fields = { ...DEFAULTS, ...(!!given.cron && { time_zone: "UTC" }), ...Object.fromEntries(stated) };
  const message = fields as unknown as ScheduleJson["message"];
  for (let tries = 1; ; tries++) {
    const copies = await copiesOf(place, stored);
    if (copies.some(([, json]) => !isOwn(place, json))) {
      const problem = `the schedule ${name} of the queue ${topic} belongs to another task; remove it, or choose another name`;
      throw new MillpondError(problem, { class: "request_fatal" });
    }
    const [home, old] = copies[0] ?? [client];
    if (home.recording) {
      const every_ms = typeof given.every === "string" ? parseInt(given.every) : null;
      const json = { paused: old?.paused, ...fields, name: stored, topic, every_ms, message } as ScheduleJson;
      home.recording.schedules.set(stored, json);
      return recordOf(place, home, json);
    }
    try {
      const json = await (old
        ? call(place, home, "PATCH", stored, fields)
        : call(place, home, "PUT", stored, { ...fields, topic }));
      // Two senders with different first homes may have created it at once. Every caller keeps the same copy.
      for (const [other] of copies.slice(1)) await call(place, other, "DELETE", stored).catch(unlessMissing);
      for (const warning of json.warnings ?? []) client.warn(`the schedule ${name}: ${warning}`);
      return await recordOf(place, home, { ...json, message });
    } catch (error) {
      const { code } = toMillpondError(error);
      if (tries === TRIES_MAX) throw error;
      if (code === ErrorCode.UnknownTopic) await place.create(home);
      else if (code !== ErrorCode.AlreadyExists && code !== ErrorCode.UnknownSchedule) throw error;
    }
  }
}

/** @internal */
export async function getSchedule<T>(place: Place<T>, name: string): Promise<ScheduleRecord<T> | undefined> {
  const copy = (await copiesOf(place, storedName(place, name))).find(([, json]) => isOwn(place, json));
  return copy && recordOf(place, ...copy);
}

/** @internal */
export async function removeSchedule(place: Place, name: string): Promise<boolean> {
  const copies = (await copiesOf(place, storedName(place, name))).filter(([, json]) => isOwn(place, json));
  for (const [home, json] of copies) {
    if (home.recording) home.recording.schedules.delete(json.name);
    else await call(place, home, "DELETE", json.name).catch(unlessMissing);
  }
  return copies.length > 0;
}

/** @internal */
export async function switchSchedule(place: Place, name: string, change: { paused: boolean }): Promise<boolean> {
  const copies = (await copiesOf(place, storedName(place, name))).filter(([, json]) => isOwn(place, json));
  for (const [home, json] of copies) {
    if (home.recording) Object.assign(json, change);
    else await call(place, home, "PATCH", json.name, change);
  }
  return copies.length > 0;
}

/** @internal */
export async function* listSchedules<T>(place: Place<T>): AsyncGenerator<ScheduleRecord<T>, void> {
  for (const home of homesOf(place)) {
    // All names are read first, so that a loop does not meet the schedules that it adds.
    const names = [];
    for await (const name of home.recording?.schedules.keys() ?? namesOn(place, home)) names.push(name);
    for (const name of names.sort()) {
      // The broker's list leaves out each schedule's job.
      const json = await read(place, home, name);
      if (json && isOwn(place, json)) yield await recordOf(place, home, json);
    }
  }
}

/** @internal Checks a schedule's name, and returns the broker's. */
export function storedName(place: Place, name: string): string {
  const max = NAME_BYTES_MAX - prefixOf(place).length;
  if (typeof name === "string" && /^[\w.-]+$/.test(name) && name.length <= max) return prefixOf(place) + name;
  throw new TypeError(
    `a schedule's name has 1 to ${max} letters, digits, '-', '_' and '.', unlike ${JSON.stringify(name)}`,
  );
}

/** @internal */
export function prefixOf({ queue }: Pick<Place, "queue">): string {
  return `${queue}.run-time.`;
}

async function* namesOn(place: Place, { connection }: Client, start = {}): AsyncGenerator<string, void> {
  const query = new URLSearchParams({ topic: place.queue, ...start });
  try {
    for await (const { name, task } of listAll<ScheduleJson>(connection, "/v1/schedules", query)) {
      if (name.startsWith(prefixOf(place)) && (!task || task === (place.task ?? task))) yield name;
    }
  } catch (error) {
    if (!isMissingQueue(error)) throw error;
  }
}

async function copiesOf(place: Place, stored: string): Promise<[Client, ScheduleJson][]> {
  const copies: [Client, ScheduleJson][] = [];
  for (const home of homesOf(place).sort((a, b) => (a.cluster < b.cluster ? -1 : 1))) {
    const json = await read(place, home, stored);
    if (json) copies.push([home, json]);
  }
  return copies;
}

async function read(place: Place, home: Client, stored: string): Promise<ScheduleJson | undefined> {
  return home.recording ? home.recording.schedules.get(stored) : call(place, home, "GET", stored).catch(unlessMissing);
}

/** A change is not repeated, because its late copy could undo a later one. */
async function call(place: Place, home: Client, method: string, stored: string, body?: object): Promise<ScheduleJson> {
  const options = { expects: method === "DELETE" ? "done" : "name", isIdempotent: method === "GET" };
  try {
    return await home.connection.json(method, `/v1/schedules/${encodeURIComponent(stored)}`, body, options);
  } catch (cause) {
    // The broker tells a scoped token that a missing schedule is forbidden. The list shows whether it really is.
    if (toMillpondError(cause).status !== 403 || method === "PUT") throw cause;
    if (method !== "GET" && (await read(place, home, stored))) throw cause;
    await namesOn(place, home, { after: LAST_NAME }).next();
    const details = { class: "request_fatal", code: ErrorCode.UnknownSchedule, cause } as const;
    throw new MillpondError(`there is no schedule ${stored}`, details);
  }
}

function unlessMissing(error: unknown): undefined {
  if (toMillpondError(error).code !== ErrorCode.UnknownSchedule) throw error;
}

function isOwn({ queue, task }: Place, json: ScheduleJson): boolean {
  return json.topic === queue && (task === undefined || taskOf(json.message) === task);
}

async function recordOf<T>(place: Place<T>, { cluster }: Client, json: ScheduleJson): Promise<ScheduleRecord<T>> {
  return {
    name: json.name.slice(prefixOf(place).length),
    queue: place.queue,
    cluster,
    ...(await contentOf(json.message, place.codec)),
    cron: json.cron ?? undefined,
    timeZone: json.time_zone ?? undefined,
    every: json.every_ms ?? undefined,
    enabled: !json.paused,
    missed: json.missed,
    overlap: json.overlap,
    priority: json.message.priority ?? undefined,
    nextAt: json.next_at ? new Date(json.next_at) : undefined,
    lastJobId: json.last_job?.id,
  };
}

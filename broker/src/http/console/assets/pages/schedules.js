// The list of schedules, and one schedule with its occurrences and its message.

import {
  MISSED,
  OVERLAP,
  createSchedule,
  deleteSchedule,
  editSchedule,
  runNow,
  togglePause,
} from "../actions/schedule.js";
import { get, getPage, pathOf } from "../lib/api.js";
import { keyText } from "../lib/content.js";
import { h } from "../lib/dom.js";
import { count, localTime, sentence } from "../lib/format.js";
import { href, hrefWith } from "../lib/location.js";
import { hasAny, offers, preference } from "../lib/session.js";
import { bodyCard, headersCard } from "../ui/message-content.js";
import { lastJob, timing } from "../ui/schedule-parts.js";
import { NOTHING_FURTHER, table, tableFooter } from "../ui/table.js";
import {
  badge,
  button,
  card,
  empty,
  facts,
  figure,
  link,
  muted,
  notice,
  pageHeader,
  stats,
  time,
} from "../ui/widgets.js";

/** @import { Schedule, View, Visit } from "../types.js" */

/** @type {(visit: Visit) => Promise<View>} */
export async function schedulesPage({ query, signal }) {
  const { topic, after } = query;
  const { items, next } = await getPage("schedules", { topic, after }, signal);
  const list = table(/** @type {Schedule[]} */ (items), (one) => one.name, [
    { label: "Name", kind: "main", cell: (one) => [link(href(["schedules", one.name]), one.name), " ", state(one)] },
    { label: "Topic", cell: (one) => link(href(["topics", one.topic]), one.topic) },
    items.some((/** @type {Schedule} */ one) => one.task) && {
      label: "Task",
      cell: (one) => h("span.clip", { title: one.task }, one.task),
    },
    { label: "When", cell: timing },
    { label: "Last job", kind: "text", cell: lastJob },
    { label: "Next", kind: "number", cell: (one) => time(one.next_at) },
    { label: "Last fired", kind: "number", cell: (one) => time(one.last_slot) },
    { label: "Fired", kind: "number", cell: (one) => figure(one.fired) },
    {
      label: "Dropped",
      kind: "number",
      cell: ({ dropped }) => figure(Number(dropped.missed) + Number(dropped.overlap) + Number(dropped.paused)),
    },
  ]);
  const paging = tableFooter(null, [
    ["First page", after !== undefined && hrefWith({ after: null })],
    ["Next", next && hrefWith(next)],
  ]);
  const mayCreate = topic ? offers("admin", topic) : hasAny("admin") && !preference("read-only");
  const content = [
    pageHeader({
      title: "Schedules",
      note: "A schedule publishes a message at the times of a cron expression, or at an interval.",
      buttons: mayCreate && button("New schedule", () => createSchedule(topic), "primary"),
    }),
    card(
      topic ? `Schedules of ${topic}` : "All schedules",
      { isFlush: true },
      items.length > 0 ? list : empty(after ? NOTHING_FURTHER : "No schedules yet"),
      (next || after) && paging,
    ),
  ];
  return { title: "Schedules", content };
}

/** @type {(visit: Visit, name: string) => Promise<View>} */
export async function schedulePage({ signal }, name) {
  /** @type {Schedule} */
  const schedule = await get(pathOf("schedules", name), {}, signal);
  const { topic, dropped, last_offset: offset } = schedule;
  const message = { ...schedule.message, offset: name, published_at: null };
  const isAdmin = offers("admin", topic);
  const buttons = isAdmin && [
    button(schedule.paused ? "Resume" : "Pause", () => togglePause(schedule)),
    button("Edit", () => editSchedule(schedule)),
    button("Run now", () => runNow(schedule), "primary"),
  ];
  const removal = isAdmin && button("Delete schedule", () => deleteSchedule(schedule), "small.danger");
  const upcoming = table(schedule.upcoming, (at) => at, [
    { label: `In ${schedule.time_zone ?? "UTC"}`, kind: "main", cell: (at) => inZone(at, schedule.time_zone) },
    { label: "Your time", kind: "text", cell: (at) => localTime(at) },
    { label: "Due", kind: "number", cell: (at) => time(at) },
  ]);
  const content = [
    pageHeader({ trail: [["Schedules", "#/schedules"]], title: name, badges: state(schedule), buttons }),
    schedule.blocked && notice("warn", "Its message cannot be published", h("p", {}, sentence(schedule.blocked))),
    schedule.overlapping &&
      notice("info", "An occurrence that came now would be dropped", h("p", {}, sentence(schedule.overlapping))),
    schedule.warnings.map((text) => notice("warn", sentence(text))),
    schedule.last_job &&
      card(
        "Last job",
        {},
        facts([
          ["State", h("div.wrapped", {}, lastJob(schedule))],
          ["ID", h("code", {}, schedule.last_job.id)],
        ]),
      ),
    stats([
      { label: "Fired", value: count(schedule.fired) },
      { label: "Missed", value: count(dropped.missed) },
      { label: "Overlapping", value: count(dropped.overlap) },
      { label: "In a pause", value: count(dropped.paused) },
    ]),
    card("Next occurrences", { isFlush: true }, schedule.paused ? empty("None while it is paused") : upcoming),
    card(
      "Settings",
      { tools: removal },
      facts([
        ["Topic", link(href(["topics", topic]), topic)],
        ["Task", schedule.task],
        ["When", timing(schedule)],
        ["Missed occurrences", MISSED[schedule.missed]],
        ["While one is unfinished", OVERLAP[schedule.overlap]],
        ["Key", keyText(message) ? h("code", {}, keyText(message)) : muted("none")],
        ["Priority", String(message.priority ?? "") || muted("none")],
        ["Last fired", schedule.last_slot && localTime(schedule.last_slot)],
        ["Last message", offset !== null && link(href(["topics", topic, "offset", offset]), `offset ${offset}`)],
        ["Created", localTime(schedule.created_at)],
      ]),
    ),
    bodyCard(message),
    headersCard(message),
  ];
  return { title: name, content };
}

/** @param {Schedule} schedule */
const state = ({ paused, blocked }) => (paused ? badge("Paused", "warn") : blocked && badge("Blocked", "bad"));

/** @type {(at: string, zone: string | null) => string} */
function inZone(at, zone) {
  try {
    return new Date(at).toLocaleString(undefined, { dateStyle: "full", timeStyle: "long", timeZone: zone ?? "UTC" });
  } catch {
    // The browser does not know this zone.
    return at;
  }
}

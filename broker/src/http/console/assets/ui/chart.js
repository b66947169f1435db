// Draws the statistics that the broker keeps as line charts.

import { get, optional } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { compact, count, duration, localTime, now, sinceStart } from "../lib/format.js";
import { hrefWith } from "../lib/location.js";
import { everyStep } from "../lib/task-points.js";
import { span } from "../lib/tasks.js";
import { choices } from "./widgets.js";

/** @import { Child } from "../lib/dom.js" */
/** @import { Int, Stats, StatsPoint, Task, Visit } from "../types.js" */
/**
 * @typedef {object} Line
 * @property {string} label
 * @property {string} color
 * @property {(point: StatsPoint) => Int | undefined} of
 * @property {string} [legend] Shown in place of the latest value.
 */
/** @typedef {{format: (value: number) => string, topOf: (peak: number) => number}} Scale */
/** @typedef {{points: StatsPoint[], spanMs: number, since: string | null}} Period */

/** The lengths of the time axis, in minutes. It is no longer than it must be, because a new broker has little history. */
const SPANS_MINUTES = [1, 2, 3, 5, 7, 10, 15, 20, 30, 45, 60, 120, 240, 480, 720, 1_440];
/** The values at which the axis of a duration may end, in seconds. Longer ones use whole days. */
const DURATION_TOPS_S = [0.01, 0.05, 0.1, 0.2, 0.5, 1, 2, 10, 30, 60, 120, 600, 1_200, 3_600, 7_200, 21_600, 43_200];
/** A legend looks back this many points for a time, because a short interval may have no delivery. */
const LEGEND_POINTS = 6;

/** @type {Scale} */
const COUNTS = { format: compact, topOf: roundUp };
/** @type {Scale} */
const DURATIONS = {
  format: (ms) => (ms === 0 ? "0" : duration(ms)),
  topOf: (ms) => 1_000 * (DURATION_TOPS_S.find((top) => top * 1_000 >= ms) ?? Math.ceil(ms / 86_400_000) * 86_400),
};

/** The lines of a chart of times. */
const TIMES = /** @type {const} */ ([
  { label: "mean", color: "blue", field: "mean_ms" },
  { label: "p95", color: "violet", field: "p95_ms" },
  { label: "longest", color: "yellow", field: "max_ms" },
]);

const isDay = () => span() === "day";
const periodMs = () => (isDay() ? 24 : 1) * 3_600_000;

/** @type {(visit: Visit, of?: {topic: string, subscription: string}) => Promise<Stats>} */
export async function loadStats({ signal }, of) {
  return (await optional(get("stats", { ...of, span: span() }, signal))) ?? { points: [], counted_since: null };
}

/** @param {Stats} stats */
export function activityCharts({ points, counted_since: since }) {
  /** @type {(label: string, color: string, name: "published" | "acked" | "failed" | "dead") => Line} */
  const rate = (label, color, name) => ({
    label,
    color,
    of: (point) => (Number(point[name]) * 1_000) / Math.max(Date.parse(point.end) - Date.parse(point.start), 1),
  });
  /** @type {(name: "waiting" | "running") => Line[]} */
  const times = (name) =>
    TIMES.map(({ label, color, field }) => ({ label, color, of: (point) => point[name]?.[field] ?? undefined }));
  const rates = [
    rate("published", "blue", "published"),
    rate("acked", "green", "acked"),
    rate("failed", "yellow", "failed"),
    rate("died", "red", "dead"),
  ];
  /** @type {[string, Scale, Line[]][]} */
  const charts = [
    ["Messages per second", COUNTS, rates],
    ["Backlog", COUNTS, [{ label: "unfinished", color: "teal", of: (point) => point.backlog }]],
    ["Oldest ready message", DURATIONS, [{ label: "age", color: "violet", of: (point) => point.oldest_ready_ms }]],
    ["Waiting time", DURATIONS, times("waiting")],
    ["Run time", DURATIONS, times("running")],
  ];
  const coveredMs = Math.min(endOf(points) - (Date.parse(points[0]?.start) || 0), periodMs());
  const spanMs = 60_000 * (SPANS_MINUTES.find((minutes) => minutes * 60_000 >= coveredMs) ?? 1);
  return chartGrid("", charts, { points, spanMs, since });
}

/**
 * Draws a task's points. The legends are of the whole period, because most tasks are idle most of the time.
 * @param {Task} task
 */
export function taskCharts({ points, recent, counted_since: since }) {
  /** @type {(label: string, color: string, name: "acked" | "failed" | "dead") => Line} */
  const events = (label, color, name) => ({
    label,
    color,
    // A line of zeros would cover the others.
    of: (point) => (name === "acked" || Number(recent[name]) > 0 ? point[name] : undefined),
    legend: count(recent[name]),
  });
  /** @type {(name: "waiting" | "running") => Line[]} */
  const times = (name) =>
    TIMES.map(({ label, color, field }) => {
      const ms = recent[name]?.[field] ?? null;
      return {
        label,
        color,
        of: (point) => point[name]?.[field] ?? undefined,
        legend: ms === null ? "–" : duration(ms),
      };
    });
  const attempts = [
    events("succeeded", "green", "acked"),
    events("failed", "yellow", "failed"),
    events("died", "red", "dead"),
  ];
  /** @type {[string, Scale, Line[]][]} */
  const charts = [
    [`Attempts per ${isDay() ? "hour" : "minute"}`, COUNTS, attempts],
    ["Run time", DURATIONS, times("running")],
    ["Waiting time", DURATIONS, times("waiting")],
  ];
  return chartGrid("thirds", charts, { points: everyStep(points, since), spanMs: periodMs(), since });
}

/**
 * Says that totals and charts cover less than the chosen period, if they do.
 * @param {string | null | undefined} since
 */
export function countedSince(since) {
  if (!since || now() - Date.parse(since) >= periodMs()) return null;
  const title = `The broker keeps no figures from before a restart. It began to count at ${localTime(since)}.`;
  return h("p.hint.counted-since", { "data-key": "counted-since", title }, `Counted ${sinceStart(since)}`);
}

export const spanChoices = () =>
  choices("Period of the charts", [
    { label: "Last hour", href: hrefWith({ span: null }), isCurrent: !isDay() },
    { label: "Last day", href: hrefWith({ span: "day" }), isCurrent: isDay() },
  ]);

/** @type {(style: string, charts: [string, Scale, Line[]][], period: Period) => HTMLElement} */
function chartGrid(style, charts, period) {
  return h(
    `div.charts.${style}`,
    { "data-key": "charts" },
    h("header", {}, h("h2", {}, "Activity"), countedSince(period.since), spanChoices()),
    charts.map(([title, scale, lines]) => chart(title, scale, lines, period)),
  );
}

/** @param {StatsPoint[]} points */
const endOf = (points) => Date.parse(points.at(-1)?.end ?? "") || 0;

/**
 * Splits points wherever time is missing between two of them.
 * @param {StatsPoint[]} points
 */
function withoutGaps(points) {
  const starts = points.flatMap((point, at) => (point.start === points[at - 1]?.end ? [] : [at]));
  return starts.map((start, nth) => points.slice(start, starts[nth + 1]));
}

/** @type {(title: string, scale: Scale, lines: Line[], period: Period) => HTMLElement} */
function chart(title, { format, topOf }, lines, { points, spanMs }) {
  const end = endOf(points);
  const runs = withoutGaps(points);
  const top = topOf(Math.max(0, ...lines.flatMap((line) => points.map((point) => Number(line.of(point) ?? 0)))));
  const x = (/** @type {string} */ at) => Math.max(100 - ((end - Date.parse(at)) / spanMs) * 100, 0).toFixed(2);
  const y = (/** @type {Int} */ value) => (100 - (Number(value) / top) * 100).toFixed(2);
  const gaps = runs.map((run, at) => [at > 0 ? x(runs[at - 1].at(-1)?.end ?? "") : "0.00", x(run[0].start)]);
  const shades = (runs.length > 0 ? gaps : [["0", "100"]])
    .filter(([from, to]) => from !== to)
    .map(([from, to]) => h("path.gap", { d: `M${from} 0H${to}V100H${from}z` }));
  /** @type {(line: Line, run: StatsPoint[]) => Child} */
  const draw = ({ color, of }, run) => {
    // The line breaks where nothing was measured, and then starts again with the whole interval.
    const steps = run.map((point, at) => {
      const value = of(point);
      if (value === undefined) return "";
      const isJoined = at > 0 && of(run[at - 1]) !== undefined;
      return `${isJoined ? "" : `M${x(point.start)} ${y(value)}`}L${x(point.end)} ${y(value)}`;
    });
    const d = steps.join("");
    if (d === "") return null;
    return [
      lines.length === 1 && h(`path.area.${color}`, { d: `${d}V100H${x(run[0].start)}z` }),
      h(`path.line.${color}`, { d }),
    ];
  };
  const paths = lines.map((line) => runs.map((run) => draw(line, run)));
  const text = (/** @type {Int | undefined} */ value) => (value === undefined ? "–" : format(Number(value)));
  /** @param {PointerEvent & {currentTarget: HTMLElement}} event */
  const onpointermove = ({ currentTarget: plot, clientX }) => {
    const { right, width } = plot.getBoundingClientRect();
    const at = end - ((right - clientX) / width) * spanMs;
    const point = points.find((one) => Date.parse(one.start) <= at && at <= Date.parse(one.end));
    const values = lines.map((line) => `${line.label} ${text(point && line.of(point))}`);
    plot.title = point ? [new Date(at).toLocaleTimeString(), ...values].join("\n") : "No figures for this time";
  };
  const legend = lines.map(({ label, color, of, legend: summary }) => {
    const latest = points
      .slice(-LEGEND_POINTS)
      .map(of)
      .findLast((value) => value !== undefined);
    return h(`li.${color}`, {}, h("strong", {}, summary ?? text(latest)), " ", label);
  });
  const plot = h(
    "svg",
    { viewBox: "0 0 100 100", preserveAspectRatio: "none" },
    shades,
    h("path.grid", { d: "M0 0H100M0 50H100M0 100H100" }),
    paths,
  );
  return h(
    "section.card.chart",
    { "aria-label": title },
    h("h3", {}, title),
    h("ul.legend", {}, legend),
    h(
      "div.axes",
      { "aria-hidden": "true" },
      h(
        "div.y-axis",
        {},
        [top, top / 2, 0].map((value) => h("span", {}, format(value))),
      ),
      h("div.plot", { onpointermove }, plot),
      h("div.x-axis", {}, h("span", {}, `${duration(spanMs)} ago`), h("span", {}, "now")),
    ),
  );
}

/**
 * Returns a round number that is at least `peak`, and whose half is whole.
 * @param {number} peak
 */
function roundUp(peak) {
  if (peak <= 2) return 2;
  const power = 10 ** Math.floor(Math.log10(peak));
  return Math.ceil(peak / power / 2) * 2 * power;
}

// Keeps costly values current. Pages hold no other copy of the broker's state between polls, because no count or
// version tells reliably that a list has changed.
//
// A value is loaded again at each poll, but first rests in proportion to how long it took. So each value keeps the
// broker busy for at most a sixth of the time. If a value is slow enough to fall behind, `heldSince` reports that.

import { redraw } from "./location.js";

/** @import { Visit } from "../types.js" */
/**
 * @typedef {object} Entry
 * @property {Promise<void>} done
 * @property {{value: any, loadedAt: number} | null} shown The last whole value, or else the first part of one.
 * @property {AbortController} loading
 * @property {string | undefined} subject
 * @property {number} restsUntil By `performance.now`, which no setting of the clock moves. Infinite while it loads.
 * @property {boolean} isSlow
 */

const REST_FACTOR = 5;
/** A load that takes longer goes on in the background, if there is something to show meanwhile. */
const SLOW_MS = 1_000;

/** @type {Map<string, Entry>} */
const entries = new Map();

/** Abandons the values and their loads. If only the page's parameters have changed, those with a subject stay. */
export function forgetValues({ isSamePage } = { isSamePage: false }) {
  for (const [name, { subject }] of entries) if (!isSamePage || subject === undefined) forget(name);
}

/** @param {string} name */
function forget(name) {
  entries.get(name)?.loading.abort();
  entries.delete(name);
}

/**
 * Returns the means to load the values for one drawing of a page. Only a poll renews those that are already there.
 * @param {Pick<Visit, "isPoll" | "signal">} drawing
 */
export function valueLoader({ isPoll, signal }) {
  /** @type {Entry[]} */
  const used = [];

  /** @type {Visit["latest"]} */
  async function latest(name, load, subject) {
    // A drawing that was abandoned may be of another page, whose values have the same names.
    signal.throwIfAborted();
    if (entries.get(name)?.subject !== subject) forget(name);
    const known = entries.get(name);
    const entry = known && !(isPoll && performance.now() >= known.restsUntil) ? known : start(load, subject, known);
    entries.set(name, entry);
    used.push(entry);
    try {
      const isInTime = await Promise.race([entry.done.then(() => true), sleep(entry === known ? 0 : SLOW_MS)]);
      if (!entry.shown) await entry.done;
      else if (!isInTime && entry !== known) continueInBackground(entry);
    } catch (error) {
      if (entries.get(name) === entry) entries.delete(name);
      throw error;
    }
    return entry.shown?.value;
  }

  /** Returns the time of the oldest value that is too slow to stay current, if the page has one. */
  function heldSince() {
    const times = used.flatMap(({ isSlow, shown }) => (isSlow && shown ? shown.loadedAt : []));
    return times.length > 0 ? Math.min(...times) : null;
  }

  return { latest, heldSince };
}

/** @type {(load: Parameters<Visit["latest"]>[1], subject?: string, previous?: Entry) => Entry} */
function start(load, subject, previous) {
  const loadedAt = Date.now();
  const startedAt = performance.now();
  const loading = new AbortController();
  /** @type {Omit<Entry, "done">} */
  const entry = {
    loading,
    subject,
    shown: previous?.shown ?? null,
    restsUntil: Infinity,
    isSlow: previous?.isSlow ?? false,
  };
  const showPart = (/** @type {unknown} */ value) => void (entry.shown ??= { value, loadedAt });
  const done = load(loading.signal, showPart).then((value) => {
    const tookMs = performance.now() - startedAt;
    entry.shown = { value, loadedAt };
    entry.restsUntil = performance.now() + tookMs * REST_FACTOR;
    entry.isSlow = tookMs > SLOW_MS;
  });
  return Object.assign(entry, { done });
}

/** @param {Entry} entry */
function continueInBackground(entry) {
  entry.isSlow = true;
  // After a failure, the next drawing reports the error.
  entry.done.then(redraw, () => {});
}

/** @type {(ms: number) => Promise<void>} */
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

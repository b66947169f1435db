// Keeps costly values current. Pages hold no other copy of the broker's state between polls, because no count or
// version tells reliably that a list has changed.
//
// A value is loaded again at each poll, but first rests in proportion to how long it took. So an open page keeps the
// broker busy for at most a sixth of the time. If a value is slow enough to fall behind, `heldSince` reports that.

import { redraw } from "./location.js";

/** @import { Visit } from "../types.js" */
/**
 * @typedef {object} Entry
 * @property {Promise<void>} done
 * @property {{value: any, loadedAt: number} | null} shown The last whole value, or else the first part of one.
 * @property {number} restsUntil Infinite while it loads.
 * @property {boolean} isSlow
 */

const REST_FACTOR = 5;
/** A load that takes longer goes on in the background, if there is something to show meanwhile. */
const SLOW_MS = 1_000;

/** @type {Map<string, Entry>} */
const entries = new Map();
let loads = new AbortController();

/** Abandons all values and their loads. */
export function forgetValues() {
  loads.abort();
  loads = new AbortController();
  entries.clear();
}

/**
 * Returns the means to load the values for one drawing of a page. Only a poll renews those that are already there.
 * @param {Pick<Visit, "isPoll" | "signal">} drawing
 */
export function valueLoader({ isPoll, signal }) {
  /** @type {Entry[]} */
  const used = [];

  /** @type {Visit["latest"]} */
  async function latest(name, load) {
    // A drawing that was abandoned may be of another page, whose values have the same names.
    signal.throwIfAborted();
    const known = entries.get(name);
    const entry = known && !(isPoll && Date.now() >= known.restsUntil) ? known : start(load, known);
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

/** @type {(load: Parameters<Visit["latest"]>[1], previous?: Entry) => Entry} */
function start(load, previous) {
  const loadedAt = Date.now();
  /** @type {Omit<Entry, "done">} */
  const entry = { shown: previous?.shown ?? null, restsUntil: Infinity, isSlow: previous?.isSlow ?? false };
  const showPart = (/** @type {unknown} */ value) => void (entry.shown ??= { value, loadedAt });
  const done = load(loads.signal, showPart).then((value) => {
    const tookMs = Date.now() - loadedAt;
    entry.shown = { value, loadedAt };
    entry.restsUntil = Date.now() + tookMs * REST_FACTOR;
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

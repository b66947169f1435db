// Runs a search for messages in the background. The broker searches briefly for each request, and the page shows the
// results as they come.

import { get, optional } from "./api.js";
import { events, redraw } from "./location.js";
import { loadStory } from "./story.js";

/** @import { Query } from "./api.js" */
/** @import { FoundMessage, FoundPage } from "../types.js" */

/** A search pauses after each this many results. */
const BATCH = 20;

/** @type {Search | null} The last search. The entry of the browser's history that shows it has its key. */
let last = null;
events.addEventListener("reload", () => history.replaceState(null, ""));

/**
 * Starts a search, unless the user is still on its page or has come back to it.
 * @param {Query} conditions
 */
export function searchFor(conditions) {
  if (last && history.state === last.key) return last;
  last = new Search(conditions);
  history.replaceState(last.key, "");
  last.resume();
  return last;
}

export class Search {
  /** @type {FoundMessage[]} */
  messages = [];
  /** @type {string[]} */
  warnings = [];
  /** @type {string | null | undefined} The cursor. It is null at the end. */
  next;
  examined = 0;
  remaining = 0;
  /** @type {unknown} */
  error = null;
  /** @type {AbortController | null} Set while it runs. */
  running = null;
  key = Math.random();
  #conditions;

  /** @param {Query} conditions */
  constructor(conditions) {
    this.#conditions = conditions;
  }

  /** Searches on until it has another batch of results, is stopped, or its page is left or reloaded. */
  async resume() {
    if (this.running) return;
    const { signal } = (this.running = new AbortController());
    addEventListener("hashchange", () => this.stop(), { signal });
    events.addEventListener("reload", () => this.stop(), { signal });
    const wanted = this.messages.length + BATCH;
    this.error = null;
    try {
      while (this.next !== null && this.messages.length < wanted) {
        const query = { ...this.#conditions, from: this.next, limit: wanted - this.messages.length };
        this.#add(await get("messages", query, signal));
        if (this.next !== null) redraw();
      }
    } catch (error) {
      if (signal.aborted) return;
      this.error = error;
    }
    this.stop();
    redraw();
  }

  stop() {
    this.running?.abort();
    this.running = null;
  }

  /**
   * Asks again what has become of each result.
   * @param {AbortSignal} signal
   */
  async refresh(signal) {
    for (const { topic, offset, subscriptions } of [...this.messages]) {
      for (const fate of subscriptions)
        Object.assign(fate, await optional(loadStory({ topic, name: fate.subscription }, offset, signal)));
    }
  }

  /** @param {FoundPage} page */
  #add({ messages, next, examined, remaining, warnings = [] }) {
    this.messages.push(...messages);
    Object.assign(this, { next, warnings, examined: this.examined + Number(examined), remaining: Number(remaining) });
  }
}

// Keeps the console's state in the URL's fragment, as in `#/topics/orders/billing/messages?state=retrying`.

import { queryString } from "./api.js";

/** @import { Query } from "./api.js" */

/**
 * The page listens here for `reload`, which fetches everything again, for `redraw`, which keeps costly values, and for
 * `acted`, which ends the choice of rows.
 */
export const events = new EventTarget();
export const reload = () => void events.dispatchEvent(new Event("reload"));
export const redraw = () => void events.dispatchEvent(new Event("redraw"));

export function current() {
  const [path, ...query] = location.hash.replace(/^#\/?/, "").split("?");
  return { path: path.replace(/\/$/, ""), query: Object.fromEntries(new URLSearchParams(query.join("?"))) };
}

/** @type {(segments: (string | number)[], query?: Query) => string} */
export const href = (segments, query) => `#/${segments.map(encodeURIComponent).join("/")}${queryString(query)}`;

/** @type {(sub: {topic: string, name: string}, rest?: (string | number)[], query?: Query) => string} */
export const subscriptionHref = (sub, rest = [], query = {}) => href(["topics", sub.topic, sub.name, ...rest], query);

/**
 * Returns the link to this page with some parameters changed.
 * @param {Query} changes
 */
export function hrefWith(changes) {
  const { path, query } = current();
  return `#/${path}${queryString({ ...query, ...changes })}`;
}

/**
 * Adds parameters to the address of this page, without loading it again.
 * @param {Query} changes
 */
export const amendAddress = (changes) => history.replaceState(history.state, "", hrefWith(changes));

/** @param {string} target */
export function go(target) {
  if (location.hash === target) reload();
  else location.hash = target;
}

// Keeps what the user has done on the last pages, so that a return to a list finds its ticks, its search and its position.

import { current, events, hrefWith } from "./location.js";

/** @import { Visit } from "../types.js" */

/** The number of pages whose values are kept. */
const PAGES_MAX = 10;

/** @type {Map<string, {list: string, values: Map<string, any>}>} By path, with the latest last. */
const pages = new Map();
/** The path of the page on the screen. An action may change the address before it ends. */
let shownPath = current().path;
/** The page before that one. */
let left = { hash: "", scrollY: 0 };
let startY = 0;

const pathOf = (/** @type {string} */ hash) => hash.split("?")[0];

events.addEventListener("acted", () => pages.delete(shownPath));
addEventListener("hashchange", ({ oldURL }) => {
  if (current().path === shownPath) return;
  shownPath = current().path;
  startY = location.hash === left.hash ? left.scrollY : 0;
  left = { hash: new URL(oldURL).hash, scrollY };
});

/** @type {Visit["remember"]} */
export function remember(name, create) {
  const { path } = current();
  // These parameters only arrange the rows. Any other makes another list.
  const list = hrefWith({ from: null, order: null, by: null, groups: null });
  const known = pages.get(path);
  const page = known?.list === list ? known : { list, values: new Map() };
  pages.delete(path);
  pages.set(path, page);
  for (const old of [...pages.keys()].slice(0, -PAGES_MAX)) pages.delete(old);
  if (!page.values.has(name)) page.values.set(name, create());
  return page.values.get(name);
}

/** Scrolls a page that has just been drawn to its top, or to where the user has left it. */
export const scrollToStart = () => scrollTo(0, startY);

/**
 * Returns the link to a list, with its search and its page if the user has come from there.
 * @param {string} href
 */
export const backTo = (href) => (pathOf(left.hash) === pathOf(href) ? left.hash : href);

// The bar above every page that says when the page may not show what is true now. It stays in view.

import { h, patch } from "../lib/dom.js";
import { errorText } from "../lib/format.js";
import { reload } from "../lib/location.js";
import { icon } from "./icons.js";
import { button } from "./widgets.js";

/**
 * @typedef {object} Staleness
 * @property {unknown} outage The error that keeps the page from loading, if there is one.
 * @property {boolean} isStalled Whether the broker has left a request waiting.
 * @property {boolean} isPaused
 * @property {number} loadedAt
 * @property {number | null} heldSince
 */

const bar = h("div", { id: "staleness" });
document.body.prepend(bar);

/** @param {Staleness} state */
export function showStaleness({ outage, isStalled, isPaused, loadedAt, heldSince }) {
  const clock = (/** @type {number} */ ms) => new Date(ms).toLocaleTimeString();
  const age = loadedAt > 0 ? ` This page is out of date since ${clock(loadedAt)}.` : "";
  if (outage) return show("bad", `${errorText(outage)}${age} Trying again…`);
  if (isStalled) return show("bad", `The broker is not responding.${age} Still waiting…`);
  if (isPaused) return show("info", "Live updates are off, so this page holds still until you refresh it.");
  if (heldSince === null) return patch(bar, null);
  show("info", `Part of this page is slow to load. It is from ${clock(heldSince)}, and holds still for a while.`);
}

/** @type {(tone: "bad" | "info", text: string) => void} */
function show(tone, text) {
  const role = tone === "bad" ? "alert" : "status";
  const refresh = tone === "info" && button("Refresh", reload, "small");
  patch(bar, h(`div.${tone}`, { role, "data-key": role }, icon(tone), h("p", {}, text), refresh));
}

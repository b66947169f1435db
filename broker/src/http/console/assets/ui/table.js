// Tables, with their search boxes and paging. At phone widths each row becomes a block of labelled values.

import { h } from "../lib/dom.js";
import { count, errorText } from "../lib/format.js";
import { current, go, hrefWith } from "../lib/location.js";
import { periodOf } from "../lib/times.js";
import { icon } from "./icons.js";
import { toast } from "./toast.js";
import { actions, muted } from "./widgets.js";

/** @import { Child } from "../lib/dom.js" */

/**
 * @template T
 * @typedef {object} Column
 * @property {string} label
 * @property {(row: T) => Child} cell
 * @property {"main" | "number" | "text" | "check" | "buttons"} [kind] `text` takes the spare width, and is cut to fit.
 * @property {Child} [heading] Shown in place of the label.
 * @property {string} [sort] The value of the `sort` parameter that orders the table by this column.
 */

/** The number of rows on a page. */
export const PAGE_ROWS = 25;
/** What an empty page says unless it is the first, because those before it may still have rows. */
export const NOTHING_FURTHER = "Nothing is left on this page";

/**
 * @template T
 * @param {T[]} rows
 * @param {(row: T) => string | number} key
 * @param {(Column<T> | false)[]} wanted
 * @param {string} usualSort The order without a `sort` parameter.
 */
export function table(rows, key, wanted, usualSort = "name") {
  const columns = wanted.filter((column) => column !== false);
  const cell = (/** @type {T} */ row) => (/** @type {Column<T>} */ column) =>
    h(`td.${column.kind ?? ""}`, { "data-label": column.label }, column.cell(row));
  const body = rows.map((row) => h("tr", { "data-key": key(row) }, columns.map(cell(row))));
  const headings = columns.map((column) => heading(column, current().query.sort ?? usualSort));
  return h("div.table", {}, h("table", {}, h("thead", {}, h("tr", {}, headings)), h("tbody", {}, body)));
}

/**
 * A box that puts its text into a parameter of the URL. Enter applies all boxes of the page.
 * @param {string} label
 * @param {string} name
 */
export function searchBox(label, name = "search") {
  /** @param {SubmitEvent} event */
  const onsubmit = (event) => {
    event.preventDefault();
    applySearch();
  };
  const value = current().query[name] ?? "";
  const input = h("input", {
    type: "search",
    name,
    value,
    placeholder: label,
    "aria-label": label,
    spellcheck: "false",
  });
  return h("form.search", { "data-key": name, onsubmit }, icon("search"), input);
}

/** Returns whether the page's search boxes say something other than the conditions of its list. */
export const isSearchPending = () => searchInputs().some((input) => input.value.trim() !== input.defaultValue.trim());

/** Starts the list again from its beginning, with the texts of the search boxes. */
export function applySearch() {
  const inputs = searchInputs();
  const typed = Object.fromEntries(inputs.map((input) => [input.name, input.value.trim() || undefined]));
  try {
    // The address gets exact times, so that it means the same later and for someone in another time zone.
    if (typed.since || typed.until) Object.assign(typed, periodOf(typed));
  } catch (error) {
    return toast(errorText(error));
  }
  for (const input of inputs) input.value = typed[input.name] ?? "";
  go(hrefWith({ ...typed, skip: null, from: null }));
}

const searchInputs = () => /** @type {HTMLInputElement[]} */ ([...document.querySelectorAll("main .search input")]);

/** Returns the number of rows before this page. */
export const skipped = () => Math.max(Number.parseInt(current().query.skip) || 0, 0);

/**
 * Paging for a list whose length is known.
 * @param {number} total
 * @param {number} rows The number of rows on a full page.
 * @param {number} listed The number on this page, if the broker may have cut it short.
 */
export function pager(total, rows = PAGE_ROWS, listed = rows) {
  const skip = skipped();
  if (skip === 0 && total <= listed) return null;
  const end = Math.min(skip + listed, total);
  return tableFooter(`${count(Math.min(skip + 1, end))} to ${count(end)} of ${count(total)}`, [
    ["Previous", skip > 0 && hrefWith({ skip: Math.max(skip - rows, 0) || null })],
    ["Next", end < total && hrefWith({ skip: end })],
  ]);
}

/**
 * @param {Child} text
 * @param {[string, string | false | null][]} links Each label, and its target if it has one.
 */
export function tableFooter(text, links) {
  const buttons = links.map(([label, href]) => h("a.button.small", { href, "aria-disabled": !href && "true" }, label));
  return h("footer.table-footer", {}, muted(text), actions(buttons));
}

/** @type {(column: Column<any>, sortedBy: string) => HTMLElement} */
function heading({ label, kind, heading: content = label, sort }, sortedBy) {
  const order = sort === sortedBy && (sort === "name" ? "ascending" : "descending");
  const shown = kind === "buttons" ? h("span.hidden", {}, label) : content;
  const inner = sort ? h("a", { href: hrefWith({ sort, skip: null }) }, shown) : shown;
  return h(`th.${kind ?? ""}`, { scope: "col", "aria-sort": order }, inner);
}

// The parts that the lists of messages and of dead letters share: searching, paging and choosing rows.

import { ApiError, queryString } from "../lib/api.js";
import { describe } from "../lib/conditions.js";
import { h } from "../lib/dom.js";
import { count, errorText } from "../lib/format.js";
import { current, go, hrefWith, redraw, reload } from "../lib/location.js";
import { zoneName } from "../lib/times.js";
import { NOTHING_FURTHER, PAGE_ROWS, applySearch, isSearchPending, searchBox, tableFooter } from "./table.js";
import { toast } from "./toast.js";
import { actions, badge, button, empty, link, muted, notice } from "./widgets.js";

/** @import { Child } from "../lib/dom.js" */
/** @import { Column } from "./table.js" */
/** @import { Conditions, Int, Stored, Visit } from "../types.js" */
/**
 * @template T
 * @typedef {object} Listing
 * @property {T[]} rows
 * @property {Int | null | undefined} next
 * @property {Map<Int, T>} chosen The ticked rows of all pages, by their offsets.
 * @property {string} [refusal] Why the broker does not take the conditions.
 */

/** How long one page keeps searching before it shows what it has found. */
const SEARCH_MS = 3_000;

/**
 * @template T
 * @typedef {(query: {from: Int | undefined, limit: number}, signal: AbortSignal) =>
 *   Promise<{rows: T[], next: Int | null}>} FetchRows
 */

/**
 * Loads a page's rows. A tick stays even if its row is gone, because without any the buttons would act on all matches.
 * @template T
 * @param {Visit} visit
 * @param {FetchRows<T>} fetchRows
 * @returns {Promise<Listing<T>>}
 */
export async function loadListing(visit, fetchRows) {
  const chosen = visit.remember("chosen", () => /** @type {Map<Int, T>} */ (new Map()));
  try {
    const page = await visit.latest("rows", (signal) => fillPage(fetchRows, signal));
    if (hasOtherMessages(page.rows, chosen)) chosen.clear();
    return { ...page, chosen };
  } catch (error) {
    if (!(error instanceof ApiError && error.status === 400)) throw error;
    return { rows: [], next: null, chosen, refusal: errorText(error) };
  }
}

/**
 * Returns whether a ticked offset now has another message, as after its topic was deleted and created again.
 * @type {(rows: unknown[], chosen: Map<Int, unknown>) => boolean}
 */
const hasOtherMessages = (rows, chosen) =>
  /** @type {Stored[]} */ (rows).some((row) => {
    const ticked = /** @type {Stored | undefined} */ (chosen.get(row.offset));
    return ticked !== undefined && ticked.published_at !== row.published_at;
  });

/**
 * Fills a page. The broker searches only briefly for each request, and may return few rows or none.
 * @template T
 * @param {FetchRows<T>} fetchRows
 * @param {AbortSignal} signal
 */
async function fillPage(fetchRows, signal) {
  const deadline = Date.now() + SEARCH_MS;
  /** @type {{rows: T[], next: Int | null | undefined}} */
  const listing = { rows: [], next: current().query.from };
  while (listing.next !== null && listing.rows.length < PAGE_ROWS && Date.now() < deadline) {
    const { rows, next } = await fetchRows({ from: listing.next, limit: PAGE_ROWS - listing.rows.length }, signal);
    listing.rows.push(...rows);
    listing.next = next;
  }
  return listing;
}

/**
 * The boxes that narrow a list, and one that opens a message by its offset.
 * @type {(hrefOf: (offset: string) => string) => HTMLElement}
 */
export function filterBar(hrefOf) {
  /** @param {SubmitEvent & {currentTarget: HTMLFormElement}} event */
  const onsubmit = (event) => {
    event.preventDefault();
    go(hrefOf(String(new FormData(event.currentTarget).get("offset")).trim()));
  };
  const label = "Open an offset";
  const rules = { required: true, pattern: "\\s*\\d+\\s*", inputmode: "numeric", autocomplete: "off" };
  return h(
    "div.filters",
    { "data-key": "filters" },
    searchBox("Search key, headers and body"),
    searchBox("Error contains", "error_contains"),
    searchBox("Header, as NAME=VALUE", "filter"),
    h("form", { onsubmit }, h("input", { name: "offset", placeholder: label, "aria-label": label, ...rules })),
  );
}

/**
 * The boxes that narrow a list by time.
 * @param {string} event What happened to the rows at that time, such as `Died`.
 */
export const periodBar = (event) =>
  h(
    "div.filters.period",
    { "data-key": "period" },
    searchBox(`${event} since`, "since"),
    searchBox(`${event} before`, "until"),
    muted(`Such as 14:05 or 2h ago, in ${zoneName()}`),
  );

/**
 * Starts an action on the matches of the page's search. If a search has been typed and not applied, the user expects
 * other matches than the list has, so this only applies it.
 * @param {() => void} act
 */
export function actOnMatches(act) {
  if (!isSearchPending()) return act();
  applySearch();
  toast("Your search had not been applied. Check the list, and then press the button again.");
}

/**
 * A button that acts on the chosen rows, or else on all matches.
 * @type {(listing: Listing<unknown>, label: string, act: () => void, style?: string) => HTMLElement}
 */
export const listButton = ({ chosen }, label, act, style = "") =>
  button(label, () => (chosen.size > 0 ? act() : actOnMatches(act)), `small.${style}`);

/**
 * Says which rows the buttons act on: the chosen ones, or else all that match.
 * @type {(listing: Listing<unknown>, conditions: Conditions, buttons: Child, order?: string) => HTMLElement}
 */
export function selectionBar({ chosen }, conditions, buttons, order = "Oldest first") {
  const { path, query } = current();
  const { task } = query;
  const phrases = describe(conditions);
  // A task's list stays that task's.
  const isSearched = phrases.length > (task === undefined ? 0 : 1);
  const clear = isSearched && link(`#/${path}${queryString({ task, order: query.order })}`, "Clear");
  const matching = phrases.length > 0 ? [phrases.map((phrase) => badge(String(phrase), "info")), clear] : muted(order);
  const untick = () => {
    chosen.clear();
    redraw();
  };
  const ticked = [h("strong", {}, `${count(chosen.size)} selected`), button("Select none", untick, "small")];
  return h(
    "div.selection",
    { "data-key": "selection" },
    actions(chosen.size > 0 ? ticked : matching),
    actions(buttons, button("Refresh", reload, "small")),
  );
}

/** @type {(listing: Listing<Stored>) => Column<Stored>} */
export function checkColumn({ rows, chosen }) {
  /** @type {(label: string, some: Stored[]) => HTMLElement} */
  const box = (label, some) => {
    const onchange = (/** @type {{currentTarget: HTMLInputElement}} */ event) => {
      for (const row of some) {
        if (event.currentTarget.checked) chosen.set(row.offset, row);
        else chosen.delete(row.offset);
      }
      redraw();
    };
    const checked = some.every((row) => chosen.has(row.offset));
    return h("input", { type: "checkbox", "aria-label": label, checked, onchange });
  };
  const heading = box("Select this page", rows);
  return { label: "Select", kind: "check", heading, cell: (row) => box(`Select message ${shownOffset(row)}`, [row]) };
}

/**
 * Returns the number by which users know a row. A dead letter goes by the offset of its message, not by its own.
 * @param {Stored & {source_offset?: Int}} row
 */
const shownOffset = (row) => row.source_offset ?? row.offset;

/**
 * Returns the table with its paging, or says that there is nothing to list.
 * @type {(listing: Listing<unknown>, nothing: string, table: HTMLElement, searched?: string) => Child}
 */
export function listBody({ rows, next, refusal }, nothing, table, searched = `Searched up to offset ${next}`) {
  if (refusal) return h("div.card-body", { "data-key": "refusal" }, notice("bad", refusal));
  const isFirst = current().query.from === undefined;
  const isUnfinished = next !== null && rows.length < PAGE_ROWS;
  const links = tableFooter(isUnfinished && searched, [
    ["First page", !isFirst && hrefWith({ from: null })],
    [isUnfinished ? "Keep searching" : "Next", next !== null && hrefWith({ from: next })],
  ]);
  const none = isFirst ? nothing : NOTHING_FURTHER;
  return [
    rows.length > 0 ? table : empty(next === null ? none : "No match so far"),
    (!isFirst || next !== null) && links,
  ];
}

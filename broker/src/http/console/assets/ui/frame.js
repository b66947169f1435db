// The frame around every page: navigation, preferences and the signed-in token.

import { h } from "../lib/dom.js";
import { current, go, href, redraw } from "../lib/location.js";
import { allows, forgetToken, hasAny, preference, session, setPreference } from "../lib/session.js";
import { icon } from "./icons.js";
import { button, muted } from "./widgets.js";

/** @import { Child } from "../lib/dom.js" */

export const brand = () => h("a.brand", { href: "#/" }, h("img", { src: "console/icon.svg", alt: "" }), "Millpond");

/** @type {(key: string, content: Child, section?: string) => HTMLElement} */
export function frame(key, content, section) {
  const skip = () => document.querySelector("main")?.focus();
  return h(
    "div.frame",
    { "data-key": "frame" },
    h("header.sidebar", {}, button("Skip to content", skip, "skip"), brand(), searchForm(), navigation(section)),
    h("main", { tabindex: -1, "data-key": key }, content),
    h("footer.preferences", {}, preferences(), identity()),
  );
}

export function applyTheme() {
  document.documentElement.dataset.theme = preference("theme");
}

/** The one box that finds messages, tasks, topics and subscriptions. */
function searchForm() {
  const { path, query } = current();
  /** @type {Record<string, string>} */
  const shown = path === "find" ? query : {};
  /** @param {SubmitEvent & {currentTarget: HTMLFormElement}} event */
  const onsubmit = (event) => {
    event.preventDefault();
    const text = String(new FormData(event.currentTarget).get("q")).trim();
    go(href(["find"], { q: text || null }));
  };
  const label = "Find a message, task, topic or subscription";
  const attributes = { type: "search", name: "q", value: shown.q ?? "", autocomplete: "off", spellcheck: "false" };
  const input = h("input", { ...attributes, placeholder: "Key, text or name", "aria-label": label });
  return h("form.search.find", { role: "search", onsubmit }, icon("search"), input);
}

/** @param {string} [section] */
function navigation(section) {
  /** @type {[Parameters<typeof icon>[0], string, boolean][]} */
  const sections = [
    ["tasks", "Tasks", session.hasTasks],
    ["overview", "Overview", true],
    ["topics", "Topics", true],
    ["dead", "Dead letters", true],
    ["jobs", "Bulk actions", hasAny("read", "admin")],
    ["schedules", "Schedules", hasAny("read", "admin")],
    ["cluster", "Cluster", true],
    ["tokens", "Tokens", allows("admin", "*")],
  ];
  const page = section ?? (current().path.split("/")[0] || "overview");
  const isOfTask = session.hasTasks && current().query.task !== undefined;
  const here = page === "running" || page === "workers" || isOfTask ? "tasks" : page;
  const links = sections.map(
    ([name, label, isShown]) =>
      isShown &&
      h("a", { href: `#/${name}`, "data-key": name, "aria-current": name === here && "page" }, icon(name), label),
  );
  return h("nav.sections", { "aria-label": "Sections" }, links);
}

function preferences() {
  /** @type {(label: string, checked: boolean, set: (isOn: boolean) => void) => HTMLElement} */
  const toggle = (label, checked, set) => {
    const onchange = (/** @type {{currentTarget: HTMLInputElement}} */ event) => {
      set(event.currentTarget.checked);
      redraw();
    };
    return h("label.preference", {}, label, h("input", { type: "checkbox", role: "switch", checked, onchange }));
  };
  const onchange = (/** @type {{currentTarget: HTMLSelectElement}} */ event) => {
    setPreference("theme", event.currentTarget.value);
    applyTheme();
  };
  const themes = Object.entries({ "": "System", light: "Light", dark: "Dark" });
  const options = themes.map(([value, label]) =>
    h("option", { value, selected: value === preference("theme") }, label),
  );
  return [
    toggle("Live updates", !session.isPaused, (isOn) => (session.isPaused = !isOn)),
    hasAny("admin", "publish") &&
      toggle("Read-only mode", preference("read-only") !== "", (isOn) => setPreference("read-only", isOn ? "on" : "")),
    h("label.preference", {}, "Theme", h("select", { onchange }, options)),
  ];
}

function identity() {
  const { caller } = session;
  if (!caller) return null;
  if (!caller.token) return h("div.identity", {}, muted("No token required"));
  const signOut = () => {
    forgetToken();
    // This also drops the counts that were loaded with the token.
    location.reload();
  };
  const scopes = caller.allow.join(" ");
  const name = h("div", { title: scopes }, h("strong", {}, caller.token), muted(scopes));
  return h("div.identity", {}, name, button("Sign out", signOut, "small"));
}

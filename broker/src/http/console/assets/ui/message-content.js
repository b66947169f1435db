// Shows a message's body as text, JSON or hex, and its key and headers.

import { download, headerList, hexDump, keyText, payloadBytes } from "../lib/content.js";
import { h } from "../lib/dom.js";
import { localTime, size } from "../lib/format.js";
import { indent, isValid } from "../lib/json.js";
import { current, hrefWith } from "../lib/location.js";
import { session } from "../lib/session.js";
import { taskHref, taskOf } from "../lib/tasks.js";
import { badge, button, card, choices, facts, link, muted } from "./widgets.js";

/** @import { Child } from "../lib/dom.js" */
/** @import { Stored } from "../types.js" */

/** The maximum number of bytes shown in each form. A longer body is cut, and can be downloaded. */
const SHOWN_BYTES_MAX = { json: 64 << 10, text: 256 << 10, hex: 16 << 10 };
const FORMS = /** @type {const} */ ([
  ["json", "JSON"],
  ["text", "Text"],
  ["hex", "Hex"],
]);

/** @type {WeakMap<Stored, Uint8Array<ArrayBuffer>>} Saves decoding a large body again at each poll. */
const decoded = new WeakMap();

/** @param {Stored} message */
export function bodyCard(message) {
  if (message.payload === null)
    return card("Body", {}, muted("The stored bytes fail their checksum, so they are not served."));
  const bytes = decoded.get(message) ?? payloadBytes(message);
  decoded.set(message, bytes);
  const text = message.payload;
  const isJson = text !== undefined && bytes.length <= SHOWN_BYTES_MAX.json && isValid(text);
  const forms = FORMS.filter(([name]) => name !== "json" || isJson);
  const [form] = forms.find(([name]) => name === current().query.view) ?? (text === undefined ? FORMS[2] : forms[0]);
  const part = bytes.subarray(0, SHOWN_BYTES_MAX[form]);
  const render = {
    json: () =>
      Array.from(indent(text ?? ""), (token) => (token.kind ? h(`span.${token.kind}`, {}, token.text) : token.text)),
    text: () => new TextDecoder("utf-8", { ignoreBOM: true }).decode(part),
    hex: () => hexDump(part),
  };
  const tools = [
    muted(size(bytes.length)),
    choices(
      "Form of the body",
      forms.map(([name, label]) => ({ label, href: hrefWith({ view: name }), isCurrent: name === form })),
    ),
    button("Download", () => download(`message-${message.offset}.bin`, [bytes]), "small"),
  ];
  return card(
    "Body",
    { tools },
    bytes.length === 0
      ? muted("The body is empty.")
      : h(`pre.body.${form}`, { tabindex: 0, "data-key": form }, render[form]()),
    part.length < bytes.length &&
      h("p.hint", {}, `Only the first ${size(part.length)} are shown. Download it to see the rest.`),
  );
}

/** @param {Stored} message */
export function headersCard(message) {
  const headers = headerList(message);
  /** @type {[Child, Child][]} */
  const rows = headers.map(({ name, value, isBase64 }) => [
    h("code", {}, name),
    [h("code", {}, value), isBase64 && [" ", badge("base64")]],
  ]);
  return card("Headers", {}, rows.length > 0 ? facts(rows) : muted("It has no headers."));
}

/** @type {(message: Stored | null, more: [Child, Child][], sub?: {topic: string, name: string}) => HTMLElement} */
export function detailsCard(message, more, sub) {
  const key = message && (keyText(message) ? h("code", {}, keyText(message)) : muted("none"));
  const task = message && taskOf(message);
  const page = task && sub && session.hasTasks && taskHref({ topic: sub.topic, subscription: sub.name, task });
  return card(
    "Details",
    {},
    facts([
      ["Task", page ? link(page, task) : task],
      ["ID", message?.id && h("code", {}, message.id)],
      ["Key", key],
      ["Published", message?.published_at && localTime(message.published_at)],
      ...more,
    ]),
  );
}

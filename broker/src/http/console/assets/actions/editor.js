// The fields in which a message is written or edited. A part that is not touched keeps its exact bytes.
// Its dialog must have `omitsUnedited`.

import { headerList } from "../lib/content.js";

/** @import { Field, Values } from "../ui/form.js" */
/** @import { Content } from "../types.js" */

/** The maximum length of a body that can be edited. */
const EDITABLE_LENGTH_MAX = 512 << 10;
const ALLOW_EMPTY = "Allow an empty body";
const base64 = (/** @type {string} */ text) =>
  btoa(Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join(""));

/** @param {Content} original */
export function editor(original) {
  const isBinary = original.payload_base64 !== undefined;
  const payload = original.payload_base64 ?? original.payload ?? "";
  const isLocked = payload.length > EDITABLE_LENGTH_MAX;
  // The broker adds the headers that start with `mp-`, and with its idempotency key a copy would be a repeat.
  const headers = headerList(original).filter(({ name }) => !name.startsWith("mp-") || name === "mp-priority");
  const lines = headers.map(({ name, value, isBase64 }) => {
    const isAmbiguous = /[\r\n]/.test(value) || name.endsWith("_base64");
    return isBase64 || isAmbiguous ? `${name}_base64=${isBase64 ? value : base64(value)}` : `${name}=${value}`;
  });
  const keyField = original.key_base64 === undefined ? "key" : "key_base64";
  const key = original[keyField] ?? "";

  /** @type {Field[]} */
  const fields = [
    {
      name: "payload",
      label: isBinary ? "Body, in base64" : "Body",
      rows: 7,
      value: isLocked ? "" : payload,
      isLocked,
      hint: isLocked ? "The body is too large to edit here, and is sent unchanged." : undefined,
    },
    { name: "key", label: keyField === "key" ? "Key" : "Key, in base64", value: key, placeholder: "none" },
    {
      name: "headers",
      label: "Headers",
      rows: 2,
      value: lines.join("\n"),
      placeholder: "NAME=VALUE, one on each line",
    },
  ];
  if (payload !== "" && !isLocked) fields.splice(1, 0, { name: "allow_empty", label: ALLOW_EMPTY, type: "checkbox" });

  /**
   * Returns the parts that were edited.
   * @type {(edits: Values) => Content}
   */
  const changes = (edits) => {
    if (edits.payload === "" && !edits.allow_empty) {
      throw new Error(`the new body is empty, and the old one is not; tick “${ALLOW_EMPTY}” if you mean that`);
    }
    // The line breaks of a text area are always line feeds.
    const body = payload.includes("\r\n") ? edits.payload?.replaceAll("\n", "\r\n") : edits.payload;
    return {
      ...("payload" in edits && { [isBinary ? "payload_base64" : "payload"]: body }),
      ...("key" in edits && { [keyField]: edits.key }),
      ...("headers" in edits && {
        header_list: edits.headers
          .split("\n")
          .filter((line) => line.trim())
          .map(readHeader),
      }),
    };
  };

  /** @type {(edits: Values) => Content} */
  const whole = (edits) => ({
    [isBinary ? "payload_base64" : "payload"]: payload,
    [keyField]: key || undefined,
    header_list: headers.map(({ name, value, isBase64 }) =>
      isBase64 ? { name, value_base64: value } : { name, value },
    ),
    ...changes(edits),
  });

  return { fields, changes, whole };
}

/** @param {string} line */
function readHeader(line) {
  const [, name, value] = /^\s*([^=]+)=(.*)$/s.exec(line) ?? [];
  if (name === undefined) throw new Error(`a header must have the form NAME=VALUE, not "${line}"`);
  return name.endsWith("_base64")
    ? { name: name.replace(/_base64$/, ""), value_base64: value }
    : { name: name.trim(), value };
}

// Sends a test message, or an edited copy of a message or a dead letter.

import { call, pathOf, subscriptionPath } from "../lib/api.js";
import { command, quote, unlessInvalid } from "../lib/command.js";
import { headerList } from "../lib/content.js";
import { errorText, parseCount } from "../lib/format.js";
import { stringify } from "../lib/json.js";
import { go, subscriptionHref } from "../lib/location.js";
import { taskOf } from "../lib/tasks.js";
import { openAction } from "../ui/dialog.js";
import { destinationField } from "./dead-letters.js";
import { editor } from "./editor.js";

/** @import { Values } from "../ui/form.js" */
/** @import { Content, Stored } from "../types.js" */
/** @typedef {{topic: string, name: string}} Names */
/** @typedef {{delay?: string, priority?: bigint, idempotency_key?: string, unique?: boolean}} Options */

/** @param {string} topic */
export function sendMessage(topic) {
  const { fields, whole } = editor({});
  openAction({
    title: `Send a message to ${topic}`,
    intro: "Every subscription of the topic receives it.",
    confirm: "Send",
    omitsUnedited: true,
    fields: [
      ...fields,
      { name: "delay", label: "Delay", placeholder: "none", isHalf: true },
      { name: "priority", label: "Priority, from 0 to 9", placeholder: "4", isHalf: true },
      { name: "claim", label: "Idempotency key", placeholder: "none" },
      { name: "unique", label: "Claim it only while the message is unfinished", type: "checkbox" },
    ],
    command: (values) => unlessInvalid(() => sendCommand(topic, whole(values), options(values))),
    async run(values) {
      const { offset, duplicate } = await publish(topic, whole(values), options(values));
      return duplicate
        ? `Sent nothing: message ${offset} has claimed this idempotency key.`
        : `Sent the message, at offset ${offset}.`;
    },
  });
}

/**
 * Publishes an edited copy. With `sub`, it offers to cancel the original there.
 * @type {(topic: string, original: Stored, sub?: Names) => void}
 */
export function sendCopy(topic, original, sub) {
  const { fields, whole } = editor(original);
  const cancelCommand = sub && command("message cancel", [topic, sub.name], { offset: original.offset });
  openAction({
    title: `Send an edited copy of ${taskOf(original) ? "this job" : `message ${original.offset}`}`,
    intro: `The copy is a new message, which every subscription of ${topic} receives.`,
    confirm: "Send copy",
    omitsUnedited: true,
    fields: [
      ...fields,
      sub !== undefined && { name: "cancels", label: `Then cancel the original in ${sub.name}`, type: "checkbox" },
    ],
    command: (values) =>
      unlessInvalid(() => sendCommand(topic, whole(values)) + (values.cancels ? ` && ${cancelCommand}` : "")),
    async run(values) {
      const { offset } = await publish(topic, whole(values));
      const sent = `Sent the copy, at offset ${offset}.`;
      if (!sub || !values.cancels) return sent;
      // The copy is stored. A failure from here on must not leave the dialog open, which would invite a second one.
      const body = { action: "cancel", offsets: [BigInt(original.offset)] };
      return call("POST", subscriptionPath(sub, "messages", "edit"), { body }).then(
        ({ changed }) =>
          `${sent} ${changed ? "Cancelled the original." : "The original has started or finished, and was not cancelled."}`,
        (error) => `${sent} Cancelling the original failed. ${errorText(error)}`,
      );
    },
  });
}

/** @type {(sub: Names & {isDeleted?: boolean}, letter: Stored, listHref: string) => void} */
export function resendLetter(sub, letter, listHref) {
  const { fields, changes } = editor(letter);
  const destination = destinationField(sub);
  const targetOf = (/** @type {Values} */ { to }) => to ?? destination.value;
  openAction({
    title: "Send an edited copy of this dead letter",
    intro: "The copy is a new message, and replaces the dead letter.",
    confirm: "Send copy",
    omitsUnedited: true,
    fields: [...fields, destination],
    command: (values) => unlessInvalid(() => resendCommand(sub, letter, changes(values), targetOf(values))),
    async run(values) {
      const body = { ...changes(values), target: targetOf(values) };
      const { offset } = await call("POST", subscriptionPath(sub, "dead", letter.offset, "resend"), { body });
      go(sub.isDeleted ? listHref : subscriptionHref(sub, ["messages", offset]));
      return `Sent the copy, at offset ${offset}.`;
    },
  });
}

/** @type {(values: Values) => Options} */
const options = ({ delay, priority, claim, unique }) => ({
  delay: delay || undefined,
  priority: priority ? parseCount(priority, "the priority") : undefined,
  idempotency_key: claim || undefined,
  unique: unique ? true : undefined,
});

/** @type {(topic: string, message: Content, more?: Options) => Promise<{offset: string, duplicate: boolean}>} */
async function publish(topic, message, more) {
  const { messages } = await call("POST", pathOf("topics", topic, "messages", "batch"), {
    body: [{ ...message, ...more }],
  });
  return messages[0];
}

/** @type {(topic: string, message: Content, more?: Options) => string} */
function sendCommand(topic, message, more = {}) {
  const flags = {
    delay: more.delay ?? null,
    priority: more.priority?.toString() ?? null,
    "idempotency-key": more.idempotency_key ?? null,
    unique: more.unique ?? false,
  };
  const { payload, key, key_base64: binaryKey, header_list: headers = [] } = message;
  if (payload && payload !== "-" && !binaryKey && headers.every((one) => "value" in one)) {
    return command("send", [topic, payload], {
      key: key || null,
      header: headers.map((one) => `${one.name}=${one.value}`),
      ...flags,
    });
  }
  const line = stringify({ ...message, header_list: headers.length > 0 ? headers : undefined });
  return `printf %s ${quote(line)} | ${command("send", [topic], { input: "jsonl", ...flags })}`;
}

/**
 * Returns no command if a binary key or header was changed, because flags take only text.
 * @type {(sub: Names, letter: Stored, changes: Content, to: string) => string}
 */
function resendCommand(sub, letter, changes, to) {
  const before = headerList(letter);
  const after = changes.header_list ? headerList(changes) : before;
  // A header that the command sets replaces all of that name.
  const spelled = (/** @type {typeof before} */ all, /** @type {string} */ name) =>
    stringify(all.filter((one) => one.name === name));
  const set = after.filter(({ name }) => spelled(before, name) !== spelled(after, name));
  if (changes.key_base64 !== undefined || set.some((one) => one.isBase64)) return "";
  const resend = command("dead-letters resend", [sub.topic, sub.name, letter.offset], {
    payload: changes.payload,
    "payload-file": changes.payload_base64 !== undefined && "-",
    "allow-empty": (changes.payload ?? changes.payload_base64) === "",
    key: changes.key,
    header: set.map(({ name, value }) => `${name}=${value}`),
    "remove-header": before.map(({ name }) => name).filter((name) => !after.some((one) => one.name === name)),
    "to-topic": to === "topic",
  });
  return changes.payload_base64 === undefined
    ? resend
    : `printf %s ${quote(changes.payload_base64)} | base64 -d | ${resend}`;
}

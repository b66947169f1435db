// Creates, edits, pauses, resumes, replays, seeks and deletes subscriptions.

import { call, get, subscriptionPath } from "../lib/api.js";
import { command, unlessInvalid } from "../lib/command.js";
import { errorText, plural, sentence } from "../lib/format.js";
import { go, href, subscriptionHref } from "../lib/location.js";
import { SUBSCRIPTION } from "../lib/settings-table.js";
import { changeOf, fieldOf, flagsOf } from "../lib/settings.js";
import { positionOf, zoneName } from "../lib/times.js";
import { openAction } from "../ui/dialog.js";
import { toast } from "../ui/toast.js";
import { countedRequest, impact } from "./impact.js";
import { editSettings } from "./settings.js";

/** @import { Values } from "../ui/form.js" */
/** @import { Row } from "../types.js" */

/** The settings that order by key excludes. */
const UNORDERED = ["fair", "max_in_flight_per_key", "priorities", "max_retrying"];
/** Besides the fixed ones, the settings that matter from the first message on. */
const AT_CREATION = ["max_attempts", "push", "fair", "max_in_flight_per_key", "priorities", "filter"];

const timeHint = () => `a time such as 10m ago or 14:05, in ${zoneName()}.`;

/** @param {string} topic */
export function createSubscription(topic) {
  const settings = SUBSCRIPTION.filter(({ name, isFixed }) => isFixed || AT_CREATION.includes(name));
  const change = (/** @type {Values} */ edits) => ({ from: edits.from ?? "earliest", ...changeOf(settings, edits) });
  openAction({
    title: `New subscription of ${topic}`,
    confirm: "Create",
    omitsUnedited: true,
    fields: [
      { name: "name", label: "Name", isRequired: true, hint: "Letters, digits, - and _." },
      { name: "from", label: "Start at", options: { earliest: "The earliest message", latest: "The next message" } },
      ...settings.map((one) => fieldOf(one, {})),
    ],
    command: (entered) => command("subscription create", [topic, entered.name], flagsOf(change(entered))),
    async run(entered) {
      const { name } = entered;
      const { created, warnings = [] } = await call("PUT", subscriptionPath({ topic, name }), {
        body: change(entered),
      });
      go(subscriptionHref({ topic, name }));
      const done = created ? `Created ${topic}/${name}.` : `${topic}/${name} exists already.`;
      return [done, ...warnings.map(sentence)].join(" ");
    },
  });
}

/** @param {{topic: string, name: string}} sub */
export async function editSubscription(sub) {
  const path = subscriptionPath(sub);
  try {
    const stored = await get(path);
    const settings = SUBSCRIPTION.filter(({ name, isFixed, isForQueues }) => {
      const isExcluded = stored.mode === "queue" ? stored.rules.order_by_key && UNORDERED.includes(name) : isForQueues;
      return !isFixed && !isExcluded;
    });
    editSettings({ path, noun: "subscription", names: [sub.topic, sub.name], settings, stored });
  } catch (error) {
    toast(errorText(error));
  }
}

/** @param {Row} sub */
export function pause(sub) {
  openAction({
    title: `Pause ${sub.topic}/${sub.name}`,
    intro: `Deliveries stop until you resume them. Publishing goes on, and the backlog of ${plural(sub.backlog, "message")} stays.`,
    confirm: "Pause",
    command: () => command("subscription pause", [sub.topic, sub.name]),
    run: () => call("POST", subscriptionPath(sub, "pause")).then(() => `Paused ${sub.topic}/${sub.name}.`),
  });
}

/** @param {Row} sub */
export function resume(sub) {
  const breaker = sub.breaker?.opened_at
    ? " This also closes the circuit breaker, so failures cost attempts again."
    : "";
  openAction({
    title: `Resume ${sub.topic}/${sub.name}`,
    intro: `Deliveries start again, with ${plural(sub.ready, "message")} ready.${breaker}`,
    confirm: "Resume",
    command: () => command("subscription resume", [sub.topic, sub.name]),
    run: () => call("POST", subscriptionPath(sub, "resume")).then(() => `Resumed ${sub.topic}/${sub.name}.`),
  });
}

/** @param {Row} sub */
export function replay(sub) {
  const path = subscriptionPath(sub, "replay");
  const hint = `earliest, an offset, or ${timeHint()}`;
  openAction({
    title: `Replay ${sub.topic}/${sub.name}`,
    intro: "Acknowledged messages that the topic retains are delivered again. No message is skipped.",
    confirm: "Replay",
    fields: [{ name: "from", label: "From", isRequired: true, hint }],
    command: ({ from }) => unlessInvalid(() => command("subscription replay", [sub.topic, sub.name, positionOf(from)])),
    async preview({ from }, { signal }) {
      const counts = await call("POST", path, { query: { preview: true }, body: { from: positionOf(from) }, signal });
      const { text, isHarmful } = impact(counts);
      return { text: `Starts at offset ${counts.from}. ${text}`, isHarmful };
    },
    run: ({ from }) =>
      call("POST", path, { body: { from: positionOf(from) } }).then(
        (done) => `Replayed ${plural(done.replayed, "message")}.`,
      ),
  });
}

/** @param {Row} sub */
export function seek(sub) {
  const request = countedRequest("POST", subscriptionPath(sub, "seek"));
  const hint = `earliest, latest, an offset, or ${timeHint()}`;
  openAction({
    title: `Seek ${sub.topic}/${sub.name}`,
    intro: "Earlier messages are skipped, and later acknowledged ones are delivered again.",
    confirm: "Seek",
    fields: [{ name: "to", label: "Position", isRequired: true, hint }],
    command: ({ to }) => unlessInvalid(() => command("subscription seek", [sub.topic, sub.name, positionOf(to)])),
    async preview({ to }, { signal }) {
      const { counts, text, isHarmful, warnings } = await request.preview({ body: { to: positionOf(to) }, signal });
      const from = counts.from === counts.to ? "to offset" : `from offset ${counts.from} to`;
      return { text: `Moves ${from} ${counts.to}. ${text}`, isHarmful, warnings };
    },
    run: ({ to }) => request.run({ body: { to: positionOf(to) } }).then((done) => `Moved to offset ${done.to}.`),
  });
}

/** @param {Row} sub */
export function deleteSubscription(sub) {
  const request = countedRequest("DELETE", subscriptionPath(sub));
  openAction({
    title: `Delete ${sub.topic}/${sub.name}`,
    intro: "Its consumers are disconnected. This cannot be undone.",
    confirm: "Delete subscription",
    isDestructive: true,
    command: () => command("subscription delete", [sub.topic, sub.name]),
    async preview(_, { signal }) {
      return { ...(await request.preview({ signal })), isHarmful: true };
    },
    async run() {
      await request.run();
      go(href(["topics", sub.topic]));
      return `Deleted ${sub.topic}/${sub.name}.`;
    },
  });
}

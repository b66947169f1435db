// Creates, edits, purges and deletes topics.

import { call, pathOf } from "../lib/api.js";
import { command } from "../lib/command.js";
import { plural } from "../lib/format.js";
import { go, href } from "../lib/location.js";
import { TOPIC } from "../lib/settings-table.js";
import { changeOf, fieldOf, flagsOf } from "../lib/settings.js";
import { openAction } from "../ui/dialog.js";
import { countedRequest } from "./impact.js";
import { editSettings } from "./settings.js";

/** @import { Topic } from "../types.js" */

export function createTopic() {
  const history = TOPIC.filter(({ name }) => name === "history");
  const hint = "Such as 1d. Without a history, a finished message cannot be found, explained or run again.";
  openAction({
    title: "New topic",
    confirm: "Create",
    omitsUnedited: true,
    fields: [
      { name: "name", label: "Name", isRequired: true, hint: "Letters, digits, -, _ and dots." },
      ...history.map((one) => ({ ...fieldOf(one, {}), hint, isHalf: false })),
    ],
    command: (edits) => command("topic create", [edits.name], flagsOf(changeOf(history, edits))),
    async run(edits) {
      const { name } = edits;
      const { created } = await call("PUT", pathOf("topics", name), { body: changeOf(history, edits) });
      go(href(["topics", name]));
      return created ? `Created ${name}.` : `${name} exists already.`;
    },
  });
}

/** @param {Topic} topic */
export function editTopic(topic) {
  const { name } = topic;
  editSettings({ path: pathOf("topics", name), noun: "topic", names: [name], settings: TOPIC, stored: topic });
}

/** @param {Topic} topic */
export function purgeTopic({ name }) {
  const request = countedRequest("POST", pathOf("topics", name, "purge"));
  openAction({
    title: `Purge ${name}`,
    intro: "All of its messages are removed, finished or not. This cannot be undone.",
    confirm: "Purge",
    isDestructive: true,
    command: () => command("topic purge", [name]),
    async preview(_, { signal }) {
      const preview = await request.preview({ signal });
      return { ...preview, confirm: `Purge ${plural(preview.counts.removed, "message")}` };
    },
    run: () => request.run().then((done) => `Purged ${plural(done.removed, "message")}.`),
  });
}

/** @param {Topic} topic */
export function deleteTopic({ name, subscriptions }) {
  const request = countedRequest("DELETE", pathOf("topics", name));
  openAction({
    title: `Delete ${name}`,
    intro: `This deletes the topic with its ${plural(subscriptions, "subscription")}, and cannot be undone.`,
    confirm: "Delete topic",
    isDestructive: true,
    fields: [{ name: "force", label: "Delete it even if its subscriptions have dead letters", type: "checkbox" }],
    command: ({ force }) => command("topic delete", [name], { force: force !== "" }),
    async preview({ force }, { signal }) {
      return { ...(await request.preview({ query: { force: force !== "" }, signal })), isHarmful: true };
    },
    async run({ force }) {
      await request.run({ query: { force: force !== "" } });
      go("#/topics");
      return `Deleted ${name}.`;
    },
  });
}

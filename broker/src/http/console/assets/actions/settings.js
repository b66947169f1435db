// The dialog that edits settings.

import { call } from "../lib/api.js";
import { command } from "../lib/command.js";
import { sentence } from "../lib/format.js";
import { changeOf, fieldOf, flagsOf } from "../lib/settings.js";
import { openEdit } from "../ui/dialog.js";
import { impact } from "./impact.js";

/** @import { Setting } from "../lib/settings-table.js" */
/** @import { Stored } from "../lib/settings.js" */
/** @import { Values } from "../ui/form.js" */

/** @param {{path: string, noun: string, names: string[], settings: Setting[], stored: Stored}} target */
export function editSettings({ path, noun, names, settings, stored }) {
  const change = (/** @type {Values} */ edits) => changeOf(settings, edits, names.join("."));
  openEdit({
    title: `Edit ${names.join("/")}`,
    fields: settings.map((one) => fieldOf(one, stored)),
    command: (edits) => command(`${noun} update`, names, flagsOf(change(edits))),
    async preview(edits, { signal }) {
      const counts = await call("PATCH", path, { query: { preview: true }, body: change(edits), signal });
      const { text, isHarmful } = impact(counts);
      const warnings = (counts.warnings ?? []).map(sentence);
      // A filter leaves the waiting messages alone, so only its warning tells of the harm.
      const discards = "filter" in change(edits) && warnings.length > 0;
      return { text: [text, ...warnings].join(" "), isHarmful: isHarmful || discards };
    },
    run: (edits) => call("PATCH", path, { body: change(edits) }).then(() => "Saved the settings."),
  });
}

// The dialog that edits settings. It sends only those that were changed, so it never undoes another operator's edit.

import { call } from "../lib/api.js";
import { command } from "../lib/command.js";
import { sentence } from "../lib/format.js";
import { changeOf, fieldOf, flagsOf } from "../lib/settings.js";
import { openAction } from "../ui/dialog.js";
import { impact } from "./impact.js";

/** @import { Setting } from "../lib/settings-table.js" */
/** @import { Stored } from "../lib/settings.js" */
/** @import { Values } from "../ui/form.js" */

/** @param {{path: string, noun: string, names: string[], settings: Setting[], stored: Stored}} target */
export function editSettings({ path, noun, names, settings, stored }) {
  const change = (/** @type {Values} */ entered) => changeOf(settings, stored, entered, names.join("."));
  const isChanged = (/** @type {Values} */ entered) => Object.keys(change(entered)).length > 0;
  openAction({
    title: `Edit ${names.join("/")}`,
    confirm: "Save",
    fields: settings.map((one) => fieldOf(one, stored)),
    command: (entered) => (isChanged(entered) ? command(`${noun} update`, names, flagsOf(change(entered))) : ""),
    async preview(entered, { signal }) {
      if (!isChanged(entered)) return { text: "Nothing is changed yet.", isPointless: true };
      const counts = await call("PATCH", path, { query: { preview: true }, body: change(entered), signal });
      const { text, isHarmful } = impact(counts);
      const warnings = (counts.warnings ?? []).map(sentence);
      // A filter leaves the waiting messages alone, so only its warning tells of the harm.
      const discards = "filter" in change(entered) && warnings.length > 0;
      return { text: [text, ...warnings].join(" "), isHarmful: isHarmful || discards };
    },
    run: (entered) => call("PATCH", path, { body: change(entered) }).then(() => "Saved the settings."),
  });
}

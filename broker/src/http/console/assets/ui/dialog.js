// The dialog through which every action runs. It shows what the action would do, and the equivalent command.

import { isOutage } from "../lib/api.js";
import { h, patch } from "../lib/dom.js";
import { errorText, sentence } from "../lib/format.js";
import { events, redraw, reload } from "../lib/location.js";
import { field, values } from "./form.js";
import { toast } from "./toast.js";
import { actions, button, copyable, notice } from "./widgets.js";

/** @import { Child } from "../lib/dom.js" */
/** @import { Field, Values } from "./form.js" */

/** @typedef {{text: string, confirm?: string, isPointless?: boolean, isHarmful?: boolean, warnings?: string[]}} Preview */
/** @typedef {{signal: AbortSignal, report: (text: string) => void}} Work */
/**
 * @typedef {object} Action
 * @property {string} title
 * @property {string} confirm The label of the button, unless the preview gives one.
 * @property {Child} [intro]
 * @property {(Field | false)[]} [fields]
 * @property {boolean} [isDestructive]
 * @property {boolean} [omitsUnedited] Whether the functions below get only the fields that the user has changed.
 * @property {(values: Values) => string} command
 * @property {(values: Values, work: Work) => Promise<Preview>} [preview] The button waits for its result.
 * @property {(values: Values, work: Work) => Promise<string | void>} run Returns the text of a toast.
 */

/** How long typing must pause before the preview is fetched. */
const TYPING_MS = 250;
/** How long a preview that has met an outage waits before it tries again. */
const RETRY_MS = 2_000;
/** How long the button stays disabled after an outdated preview, so that a double click cannot confirm the new one. */
const RECOUNT_MS = 1_000;
/** A longer command is not shown. */
const COMMAND_LENGTH_MAX = 20_000;

/** Thrown by a `run` that has changed nothing because its preview is outdated. */
export class Recount extends Error {}

/** @param {Action} action */
export function openAction(action) {
  const fields = (action.fields ?? []).filter((one) => one !== false);
  const outcome = h("div.outcome", { "aria-live": "polite" });
  const equivalent = h("div.equivalent");
  const submit = h(`button.button.${action.isDestructive ? "destructive" : "primary"}`, {}, action.confirm);
  const cancel = button("Close", () => dialog.close());
  const form = h(
    "form",
    { oninput: () => update(TYPING_MS), onsubmit },
    h("div.dialog-body", {}, action.intro && h("p", {}, action.intro), h("div.fields", {}, fields.map(field))),
    h("footer", {}, outcome, equivalent, actions(cancel, submit)),
  );
  const dialog = openDialog(action.title, form);
  // Enter must not confirm a loss before its count has been read.
  if (fields.length === 0) (action.isDestructive || action.preview ? cancel : submit).focus();
  // These are read back from the form, because its controls change some line breaks.
  const initial = values(form);
  let step = new AbortController();
  let isRunning = false;
  dialog.addEventListener("close", () => step.abort());
  update(0);

  function read() {
    const all = Object.entries(values(form));
    return Object.fromEntries(all.filter(([name, value]) => !action.omitsUnedited || value !== initial[name]));
  }

  /** @param {string} text */
  function showCommand(text) {
    const isShown = text !== "" && text.length <= COMMAND_LENGTH_MAX;
    patch(equivalent, isShown && [h("p.hint", {}, "The same on the command line"), copyable(text)]);
  }

  /** Abandons the preview in progress, and returns the means to report on the next piece of work. */
  function begin() {
    step.abort();
    const { signal } = (step = new AbortController());
    return {
      signal,
      report: (/** @type {string} */ text) => void (signal.aborted || patch(outcome, notice("info", text))),
    };
  }

  /** @param {number} delayMs */
  async function update(delayMs) {
    if (isRunning) return;
    const work = begin();
    const entered = read();
    const isComplete = fields.every((one) => !one.isRequired || values(form)[one.name]);
    showCommand(isComplete ? action.command(entered) : "");
    submit.toggleAttribute("disabled", action.preview !== undefined);
    if (!action.preview || !isComplete) return patch(outcome, null);
    if (!outcome.hasChildNodes()) work.report("Counting…");
    await new Promise((resolve) => setTimeout(resolve, delayMs));
    try {
      work.signal.throwIfAborted();
      const preview = await action.preview(entered, work);
      work.signal.throwIfAborted();
      // The command may depend on what the preview has loaded.
      showCommand(action.command(entered));
      const warnings = (preview.warnings ?? []).map((warning) => h("p", {}, sentence(warning)));
      const isHarmful = warnings.length > 0 || ((preview.isHarmful ?? action.isDestructive) && !preview.isPointless);
      patch(outcome, notice(isHarmful ? "warn" : "info", preview.text, warnings));
      submit.textContent = preview.confirm ?? action.confirm;
      submit.className = `button ${isHarmful ? "destructive" : "primary"}`;
      submit.toggleAttribute("disabled", preview.isPointless === true);
    } catch (error) {
      if (work.signal.aborted) return;
      patch(outcome, notice("bad", refusalText(error, fields)));
      if (isOutage(error)) setTimeout(() => work.signal.aborted || update(0), RETRY_MS);
    }
  }

  /** @param {SubmitEvent} event */
  async function onsubmit(event) {
    event.preventDefault();
    if (isRunning) return;
    isRunning = true;
    submit.setAttribute("aria-disabled", "true");
    const work = begin();
    let isOutdated = false;
    try {
      const done = await action.run(read(), work);
      dialog.close();
      if (done) toast(done);
      events.dispatchEvent(new Event("acted"));
      reload();
    } catch (error) {
      isOutdated = error instanceof Recount;
      if (isOutdated) work.report("Nothing was changed. Counting again…");
      else if (dialog.open) patch(outcome, notice("bad", refusalText(error, fields)));
      else if (error !== work.signal.reason) toast(errorText(error));
      redraw();
    }
    isRunning = false;
    submit.removeAttribute("aria-disabled");
    if (isOutdated && dialog.open) update(RECOUNT_MS);
  }
}

/**
 * Opens a form that changes something stored. It saves only the fields that were edited, so that it never undoes
 * another operator's edit.
 * @param {Omit<Action, "confirm" | "omitsUnedited"> & Required<Pick<Action, "preview">>} edit
 */
export function openEdit(edit) {
  const isEdited = (/** @type {Values} */ edits) => Object.keys(edits).length > 0;
  openAction({
    ...edit,
    confirm: "Save",
    omitsUnedited: true,
    command: (edits) => (isEdited(edits) ? edit.command(edits) : ""),
    preview: async (edits, work) =>
      isEdited(edits) ? edit.preview(edits, work) : { text: "Nothing is changed yet.", isPointless: true },
  });
}

/**
 * Words an error for someone who has filled in these fields, and has not seen the request.
 * @type {(error: unknown, fields: Field[]) => string}
 */
function refusalText(error, fields) {
  const labelOf = (/** @type {string} */ name) =>
    fields.find((one) => one.name === name)?.label ?? name.replaceAll("_", " ");
  return errorText(error)
    .replace(/^The field "(\w+)"(?: of item \d+)?/, (_, name) => `The field “${labelOf(name)}”`)
    .replace("change it with PATCH", "open it and press Edit to change them");
}

/**
 * Shows a result that must stay until it is dismissed.
 * @type {(title: string, ...content: Child[]) => void}
 */
export function openResult(title, ...content) {
  const done = button("Done", () => dialog.close(), "primary");
  const dialog = openDialog(title, h("div.dialog-body", {}, content), h("footer", {}, actions(done)));
}

/**
 * Opens a modal dialog. The browser keeps the focus inside it, closes it on Escape, and then restores the focus.
 * @type {(title: string, ...content: Child[]) => HTMLDialogElement}
 */
export function openDialog(title, ...content) {
  const dialog = /** @type {HTMLDialogElement} */ (h("dialog", { "aria-label": title }, h("h2", {}, title), content));
  dialog.addEventListener("close", () => dialog.remove());
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

// Asks for a token. It is checked before it is stored, and never becomes part of a URL.

import { call } from "../lib/api.js";
import { h, patch } from "../lib/dom.js";
import { errorText } from "../lib/format.js";
import { reload } from "../lib/location.js";
import { storeToken } from "../lib/session.js";
import { field, values } from "../ui/form.js";
import { brand } from "../ui/frame.js";
import { copyable, notice } from "../ui/widgets.js";

/** @param {string} problem Why the stored token or this user was refused, or empty. */
export function loginPage(problem) {
  const outcome = h("div", { role: "alert" }, problem && notice("bad", problem));
  /** @param {SubmitEvent & {currentTarget: HTMLFormElement}} event */
  async function onsubmit(event) {
    event.preventDefault();
    const entered = values(event.currentTarget);
    // The whole line that the broker printed may have been pasted.
    const token = /mp_[\w-]+/.exec(entered.token)?.[0];
    try {
      if (!token) throw new Error("that is not a token; a token starts with mp_");
      await call("GET", "whoami", { token });
      storeToken(token, { isRemembered: entered.remember !== "" });
      reload();
    } catch (error) {
      patch(outcome, notice("bad", errorText(error)));
    }
  }
  const form = h(
    "form.card.card-body",
    { onsubmit },
    h("h1", {}, "Sign in"),
    !isSecureContext &&
      notice("warn", "This connection is not encrypted, so others on the network can read the token."),
    field({ name: "token", label: "Token", type: "password", placeholder: "mp_…", isRequired: true }),
    field({ name: "remember", label: "Stay signed in on this device", type: "checkbox" }),
    outcome,
    h("button.button.primary", {}, "Sign in"),
  );
  const help = h(
    "div.login-help",
    {},
    h(
      "p",
      {},
      "A broker started with ",
      h("code", {}, "--first-token NAME"),
      " prints its first token once, in the line “API token, shown only once”. A service writes it to the file ",
      h("code", {}, "first-token"),
      " in its data directory.",
    ),
    h("p", {}, "With that token, this creates one that can only look:"),
    copyable("millpond token new viewer --allow 'read:*'"),
  );
  return h("main.login", { "data-key": "login" }, brand(), form, help);
}

// Lists, creates and revokes tokens.

import { call, getPage, pathOf } from "../lib/api.js";
import { command } from "../lib/command.js";
import { h } from "../lib/dom.js";
import { count } from "../lib/format.js";
import { hrefWith } from "../lib/location.js";
import { offers, session } from "../lib/session.js";
import { openAction, openResult } from "../ui/dialog.js";
import { table, tableFooter } from "../ui/table.js";
import { actions, badge, button, card, copyable, empty, muted, notice, pageHeader, time } from "../ui/widgets.js";

/** @import { Token, View, Visit } from "../types.js" */

/** @type {(visit: Visit) => Promise<View>} */
export async function tokensPage({ query, signal }) {
  const { items, next } = await getPage("tokens", { after: query.after }, signal);
  const isAdmin = offers("admin", "*");
  const expiry = (/** @type {Token} */ token) =>
    token.expired ? badge("Expired", "bad") : token.expires_at ? time(token.expires_at) : muted("never");
  const list = table(/** @type {Token[]} */ (items), (token) => token.name, [
    {
      label: "Name",
      kind: "main",
      cell: ({ name }) => [name, " ", name === session.caller?.token && badge("yours", "info")],
    },
    { label: "Scopes", cell: (token) => actions(token.allow.map((scope) => badge(scope))) },
    {
      label: "Publish rate",
      kind: "number",
      cell: ({ publish_rate_per_s: rate }) => (rate ? `${count(rate)}/s` : muted("–")),
    },
    { label: "Created", kind: "number", cell: (token) => time(token.created_at) },
    { label: "Expires", kind: "number", cell: expiry },
    isAdmin && {
      label: "Actions",
      kind: "buttons",
      cell: (token) =>
        actions(
          button("Replace", () => create(token), "small"),
          button("Revoke", () => revoke(token), "small.danger"),
        ),
    },
  ]);
  const paging = tableFooter(null, [
    ["First page", query.after !== undefined && hrefWith({ after: null })],
    ["Next", next && hrefWith(next)],
  ]);
  const content = [
    pageHeader({ title: "Tokens", buttons: isAdmin && button("New token", () => create(), "primary") }),
    !session.caller?.token &&
      notice("info", "This broker accepts some local clients without a token, and gives them full rights."),
    card(
      "All tokens",
      { isFlush: true },
      items.length > 0 ? list : empty("No tokens yet"),
      (next || query.after) && paging,
    ),
  ];
  return { title: "Tokens", content };
}

/** @param {Token} [old] The token whose rights and limits the form starts with. */
function create(old) {
  const scopes = (/** @type {string} */ text) => text.split(/[\s,]+/).filter(Boolean);
  const hint =
    "ACTION:TOPICS, separated by spaces. The actions are read, publish, consume and admin. admin:* gives full rights.";
  openAction({
    title: old ? `Replace ${old.name}` : "New token",
    intro: old && `Move the clients of ${old.name} to the new token, and then revoke ${old.name}.`,
    confirm: "Create",
    fields: [
      { name: "name", label: "Name", isRequired: true },
      { name: "allow", label: "Scopes", value: old?.allow.join(" ") ?? "read:*", isRequired: true, hint },
      {
        name: "expiry",
        label: "Expires in",
        value: old && lifetime(old),
        placeholder: "never; or such as 90d",
        isHalf: true,
      },
      {
        name: "rate",
        label: "Publish rate",
        value: old?.publish_rate_per_s ? `${old.publish_rate_per_s}/s` : "",
        placeholder: "no limit; or such as 100/s",
        isHalf: true,
      },
    ],
    command: ({ name, allow, expiry, rate }) =>
      command("token new", [name], {
        allow: scopes(allow),
        "expires-in": expiry || null,
        "publish-rate": rate || null,
      }),
    async run({ name, allow, expiry, rate }) {
      const body = {
        allow: scopes(allow),
        expires_in: expiry || null,
        publish_rate: rate || null,
      };
      const { token, sqs } = await call("PUT", pathOf("tokens", name), { body });
      openResult(
        `Token ${name}`,
        notice("warn", "Copy the token now. The broker stores only its hash, and cannot show it again."),
        copyable(token),
        sqs && h("p.hint", {}, "The same rights for SQS clients"),
        sqs && copyable(`AWS_ACCESS_KEY_ID=${sqs.access_key_id}\nAWS_SECRET_ACCESS_KEY=${sqs.secret_access_key}`),
      );
    },
  });
}

/** @param {Token} token */
function lifetime({ created_at: from, expires_at: until }) {
  if (!until) return "";
  const seconds = Math.max(1, Math.ceil((Date.parse(until) - Date.parse(from)) / 1_000));
  return seconds % 86_400 === 0 ? `${seconds / 86_400}d` : `${seconds}s`;
}

/** @param {Token} token */
function revoke({ name }) {
  const own = name === session.caller?.token ? " It is the token that you are signed in with." : "";
  openAction({
    title: `Revoke ${name}`,
    intro: `Its clients are disconnected at once, and its SQS key pair stops working. This cannot be undone.${own}`,
    confirm: "Revoke 1 token",
    isDestructive: true,
    command: () => command("token revoke", [name]),
    run: () => call("DELETE", pathOf("tokens", name)).then(() => `Revoked ${name}.`),
  });
}

// Redrives, purges and exports dead letters: chosen ones, or all matches.

import { call, getPage, subscriptionPath } from "../lib/api.js";
import { command, quote } from "../lib/command.js";
import { describe, flagsOf } from "../lib/conditions.js";
import { download } from "../lib/content.js";
import { duration, plural, size } from "../lib/format.js";
import { reachText, retryEffect } from "../lib/groups.js";
import { openAction } from "../ui/dialog.js";
import { RATE_FIELD, boundOf, matchCounter, scopeText } from "./matches.js";

/** @import { Query } from "../lib/api.js" */
/** @import { Work } from "../ui/dialog.js" */
/** @import { Target } from "./matches.js" */

/** The maximum size of an export. The browser holds all of it until it is saved. */
const EXPORT_BYTES_MAX = 512 << 20;

/** @param {Target["sub"]} sub */
export function destinationField({ isDeleted }) {
  const options = {
    ...(!isDeleted && { subscription: "This subscription only" }),
    topic: "Every subscription of the topic",
  };
  return { name: "to", label: "Deliver to", options, value: Object.keys(options)[0] };
}

/** @type {(target: Target, after?: () => void) => void} */
export function redrive(target, after) {
  const { sub, offsets, conditions, parts } = target;
  const countForOne = counter("redrive", target);
  const countForAll = counter("redrive_to_topic", target);
  let bound = boundOf({ matched: 0, skipped: 0 });
  openAction({
    title: "Redrive dead letters",
    intro: scopeText(target),
    confirm: "Redrive",
    fields: [!parts && { ...destinationField(sub), isHalf: true }, offsets.length !== 1 && RATE_FIELD],
    command: ({ to, rate }) => commandOf("redrive", target, { rate: rate || null, "to-topic": to === "topic" }),
    async preview({ to, rate }, work) {
      // Only the plain spelling gets an estimate.
      const perSecond = Number(/^(\d+)(\/s)?$/.exec(rate ?? "")?.[1]);
      const matches = await (to === "topic" ? countForAll : countForOne)(work);
      const { matched: limit, skipped, warnings } = matches;
      bound = boundOf(matches);
      const letters = plural(limit, "dead letter");
      const rest =
        skipped > 0
          ? ` ${plural(skipped, "other")} will stay dead: handled, or the destination is full or deleted.`
          : "";
      const time = perSecond ? ` That takes about ${duration((limit / perSecond) * 1_000)}.` : "";
      const group = parts && limit > 0 ? ` ${retryEffect(parts)}` : reachText("retry", matches.parts);
      return {
        text: `${letters} will be delivered again, with attempts reset.${group}${time}${rest}`,
        confirm: `Redrive ${letters}`,
        isPointless: limit === 0,
        warnings,
      };
    },
    async run({ to, rate }) {
      const action = to === "topic" ? "redrive_to_topic" : "redrive";
      const selection = offsets.length > 0 ? { offsets: offsets.map(BigInt) } : { ...conditions, ...bound };
      const started = await call("POST", subscriptionPath(sub, "dead", "jobs"), {
        body: { action, ...selection, rate: rate || undefined },
      });
      after?.();
      return `Redriving ${plural(bound.limit, "dead letter")} as bulk action ${started.job}.`;
    },
  });
}

/** @type {(target: Target, after?: () => void) => void} */
export function purge(target, after) {
  const { sub, offsets, conditions } = target;
  const countMatches = counter("purge", target);
  let bound = boundOf({ matched: 0, skipped: 0 });
  openAction({
    title: "Purge dead letters",
    intro: scopeText(target),
    confirm: "Purge",
    isDestructive: true,
    command: () => commandOf("purge", target, {}),
    async preview(_, work) {
      const matches = await countMatches(work);
      const { matched: limit, warnings } = matches;
      bound = boundOf(matches);
      const letters = plural(limit, "dead letter");
      return {
        text: `${letters} will be deleted for good.`,
        confirm: `Purge ${letters}`,
        isPointless: limit === 0,
        warnings,
      };
    },
    async run() {
      const [route, body] =
        offsets.length > 0
          ? ["purge", { offsets: offsets.map(BigInt) }]
          : ["jobs", { action: "purge", ...conditions, ...bound }];
      const { job, purged } = await call("POST", subscriptionPath(sub, "dead", route), { body });
      after?.();
      if (route === "jobs") return `Purging ${plural(bound.limit, "dead letter")} as bulk action ${job}.`;
      return purged > 0 ? `Purged ${plural(purged, "dead letter")}.` : "Nothing was purged: it was gone meanwhile.";
    },
  });
}

/** @param {Target} target */
export function exportLetters({ sub, conditions }) {
  const file = `${sub.topic}.${sub.name}.dead.jsonl`;
  openAction({
    title: "Export dead letters",
    intro: `${scopeText({ sub, conditions, offsets: [] })} The file has one line of JSON for each. They stay in the broker.`,
    confirm: "Export",
    command: () => `${command("dead-letters export", [sub.topic, sub.name], flagsOf(conditions))} > ${quote(file)}`,
    async run(_, { signal, report }) {
      const parts = [];
      let lines = 0;
      let bytes = 0;
      for (let query = /** @type {Query | null} */ (conditions); query;) {
        const { items: text, next } = await getPage(subscriptionPath(sub, "dead", "export"), query, signal);
        parts.push(new Blob([text]));
        lines += text.split("\n").length - 1;
        bytes += parts[parts.length - 1].size;
        if (bytes > EXPORT_BYTES_MAX)
          throw new Error(`the export exceeds ${size(EXPORT_BYTES_MAX)}; narrow it, or use the command`);
        report(`Exported ${plural(lines, "dead letter")} so far…`);
        query = next;
      }
      download(file, parts);
      return `Exported ${plural(lines, "dead letter")}.`;
    },
  });
}

/** @type {(action: string, target: Target) => (work: Work) => Promise<import("./matches.js").Matches>} */
function counter(action, { sub, offsets, conditions }) {
  const selection = offsets.length > 0 ? { offsets: offsets.map(BigInt) } : conditions;
  return matchCounter(subscriptionPath(sub, "dead", "jobs"), { action, ...selection });
}

/** @type {(verb: string, target: Target, more: import("../lib/command.js").Flags) => string} */
function commandOf(verb, { sub, offsets, conditions }, more) {
  const flags =
    offsets.length > 0 ? { offset: offsets } : { all: describe(conditions).length === 0, ...flagsOf(conditions) };
  return command(`dead-letters ${verb}`, [sub.topic, sub.name], { ...flags, ...more });
}

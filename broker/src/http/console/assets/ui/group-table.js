// Shows dead letters in groups: by the shape of their errors, or by reason and code alone.

import { redrive } from "../actions/dead-letters.js";
import { conditionsOf as conditionsIn, describe } from "../lib/conditions.js";
import { groupKey, scopeOf } from "../lib/dead-groups.js";
import { h } from "../lib/dom.js";
import { count, plural } from "../lib/format.js";
import { current, hrefWith, subscriptionHref } from "../lib/location.js";
import { offers } from "../lib/session.js";
import { actOnMatches } from "./selection.js";
import { table, tableFooter } from "./table.js";
import { badge, button, card, choices, figure, muted, progress, time } from "./widgets.js";

/** @import { Tally } from "../lib/dead-groups.js" */
/** @import { DeadGroup, Int } from "../types.js" */

/** The number of groups shown at first, and after the user asks for more. */
const GROUPS_SHOWN = { few: 6, many: 100 };

/** @type {(sub: {topic: string, name: string, dead?: Int, isDeleted?: boolean}, tally: Tally) => HTMLElement} */
export function groupsCard(sub, tally) {
  const { query } = current();
  const scope = scopeOf(conditionsIn(query));
  const isByCode = query.by === "code";
  const showsMany = query.groups === "all";
  const groups = isByCode ? byCode([...tally.groups.values()]) : [...tally.groups.values()];
  const shown = groups.sort((a, b) => b.count - a.count).slice(0, GROUPS_SHOWN[showsMany ? "many" : "few"]);
  /** Returns nothing for the group of other errors, because no condition selects only its letters. */
  const conditionsOf = (/** @type {DeadGroup} */ { reason, code, error, shape, varies }) => {
    const common = { reason, code: code ?? undefined, ...scope };
    if (isByCode) return common;
    if (error === null) return null;
    return { ...common, ...(varies ? { error_shape: shape ?? "" } : { error }) };
  };
  const name = (/** @type {DeadGroup} */ group) => {
    const conditions = conditionsOf(group);
    if (!conditions) return muted("Other errors");
    const href = subscriptionHref(sub, ["dead"], {
      ...conditions,
      filter: query.filter,
      task: query.task,
      by: query.by,
      groups: query.groups,
      order: query.order,
    });
    const attributes = { href, title: group.error, "aria-current": href === location.hash && "true" };
    return h("a.wrapped", attributes, (group.varies ? group.shape : group.error) || "(no error text)");
  };
  const buttons = (/** @type {DeadGroup} */ group) => {
    const conditions = conditionsOf(group);
    return (
      conditions && button("Redrive", () => actOnMatches(() => redrive({ sub, conditions, offsets: [] })), "small")
    );
  };
  const share = (/** @type {DeadGroup} */ group) =>
    h("div.meter", {}, figure(group.count), progress("Share", group.count, tally.counted, "bad"));
  const list = table(shown, groupKey, [
    { label: isByCode ? "Most common error" : "Error", kind: "text", cell: name },
    { label: "Reason", cell: (group) => [badge(group.reason), " ", group.code ? badge(`code ${group.code}`) : null] },
    { label: "Count", kind: "number", cell: share },
    { label: "Latest", kind: "number", cell: (group) => time(group.last_dead_at) },
    offers("admin", sub.topic) && { label: "Actions", kind: "buttons", cell: buttons },
  ]);
  const more = tableFooter(`The largest ${count(shown.length)} of ${plural(groups.length, "group")}`, [
    [showsMany ? "Show fewer" : "Show more", hrefWith({ groups: showsMany ? null : "all" })],
  ]);
  const total = describe(scope).length === 0 ? sub.dead : undefined;
  const counted = `Counted ${count(tally.counted)}${total === undefined ? "…" : ` of ${count(total)}`}`;
  const tools = [
    !tally.isComplete &&
      h("div.meter", {}, muted(counted), total !== undefined && progress("Counting", tally.counted, total)),
    choices("Group by", [
      { label: "Error", href: hrefWith({ by: null }), isCurrent: !isByCode },
      { label: "Reason and code", href: hrefWith({ by: "code" }), isCurrent: isByCode },
    ]),
  ];
  return card("By error", { tools, isFlush: true }, list, groups.length > GROUPS_SHOWN.few && more);
}

/**
 * Merges the groups that have the same reason and code. Each keeps its most common error text.
 * @param {DeadGroup[]} groups
 * @returns {DeadGroup[]}
 */
function byCode(groups) {
  const largestFirst = groups.toSorted((a, b) => b.count - a.count);
  return Array.from(Map.groupBy(largestFirst, (group) => `${group.reason} ${group.code}`).values(), (same) => ({
    ...same[0],
    ...same.find((group) => group.error !== null),
    count: same.reduce((sum, group) => sum + group.count, 0),
    last_dead_at: new Date(Math.max(...same.map((group) => Date.parse(group.last_dead_at)))).toISOString(),
  }));
}

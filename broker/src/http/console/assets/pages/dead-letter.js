// One dead letter: why it died, its attempts, and its content.

import { purge, redrive } from "../actions/dead-letters.js";
import { editParts } from "../actions/group.js";
import { resendLetter } from "../actions/send.js";
import { get, optional, subscriptionPath } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { count, localTime, relative } from "../lib/format.js";
import { go, subscriptionHref } from "../lib/location.js";
import { offers } from "../lib/session.js";
import { loadStory } from "../lib/story.js";
import { taskOf } from "../lib/tasks.js";
import { backTo } from "../lib/visits.js";
import { jobHeading } from "../ui/job-name.js";
import { bodyCard, detailsCard, headersCard } from "../ui/message-content.js";
import { partOfFact, partsCard } from "../ui/parts.js";
import { DEATHS } from "../ui/problems.js";
import { savedCards } from "../ui/reports.js";
import { topicTrail } from "../ui/subscription-header.js";
import { timelineCard } from "../ui/timeline.js";
import { badge, button, errorBox, notice, pageHeader } from "../ui/widgets.js";

/** @import { DeadLetter, Int, View, Visit } from "../types.js" */

/**
 * Returns null if the dead letter is gone.
 * @type {(visit: Visit, sub: {topic: string, name: string}, offset: Int) => Promise<DeadLetter | null>}
 */
export const loadLetter = (visit, sub, offset) =>
  visit.latest(`letter ${offset}`, (signal) => optional(get(subscriptionPath(sub, "dead", offset), {}, signal), [404]));

/** @type {(visit: Visit, sub: {topic: string, name: string}, letter: DeadLetter) => Promise<View>} */
export async function deadLetterView(visit, { topic, name }, letter) {
  const isDeleted = !(await optional(get(subscriptionPath({ topic, name }), {}, visit.signal), [404]));
  const sub = { topic, name, isDeleted };
  // A stream explains no message.
  const found = await optional(loadStory(sub, letter.source_offset, visit.signal), [400, 403, 404, 409]);
  // The dead letter may have outlived its subscription, and another one may have taken the name.
  const story = found?.dead_letter === letter.offset ? found : null;
  const job = await jobHeading(visit, sub, { task: taskOf(letter), id: letter.id, list: "dead" });
  const target = {
    sub,
    offsets: [letter.offset],
    messages: [letter.source_offset],
    conditions: {},
    parts: story?.parts,
    jobId: job && letter.id,
  };
  const listHref = backTo(job?.listHref ?? subscriptionHref(sub, ["dead"]));
  const buttons = offers("admin", topic) && [
    button("Send an edited copy", () => resendLetter(sub, letter, listHref)),
    Number(story?.parts?.unfinished) > 0 &&
      button("Cancel parts", () => editParts("cancel", { sub, offset: letter.source_offset, id: letter.id }), "danger"),
    button("Purge", () => purge(target, () => go(listHref)), "danger"),
    button("Redrive", () => redrive(target, () => go(listHref)), "primary"),
  ];
  const code = letter.error_code === 0 ? "" : `, with code ${letter.error_code}`;
  // The broker records the failure of a group as a rejection, although no worker has had the follow-up.
  const neverRan = Boolean(story?.parts) && letter.deliveries === 0;
  const cause = neverRan ? ", before it could run" : ` because ${DEATHS[letter.reason] ?? letter.reason}`;
  const why = notice(
    "bad",
    `This ${job ? "job" : "message"} died ${relative(letter.dead_at)}${cause}.`,
    !neverRan && (letter.error || code) && h("p", {}, `The last error${code}${letter.error ? ":" : ", had no text."}`),
    letter.error && errorBox(letter.error),
  );
  const timeline = timelineCard({
    publishedAt: letter.published_at,
    earlier: story?.earlier ?? [],
    stacks: story?.stacks ?? [],
    parts: story?.parts,
    failures: letter.attempts,
    redrives: letter.redrives,
    history: letter.history,
    outage_failures: letter.outage_failures,
    last: { tone: "bad", title: ["Became a dead letter ", badge(letter.reason, "bad")], at: letter.dead_at },
  });
  const details = detailsCard(
    letter,
    [
      partOfFact(story),
      ["Died", localTime(letter.dead_at)],
      ["Failures", count(letter.attempts)],
      ["Deliveries", count(letter.deliveries)],
      ["Redrives", letter.redrives > 0 && count(letter.redrives)],
      ["Offset", job && letter.source_offset],
      ["Dead-letter offset", letter.offset],
    ],
    sub,
  );
  /** @type {[string, string][]} */
  const trail = [
    ...topicTrail(topic),
    [name, isDeleted ? listHref : subscriptionHref(sub)],
    ["Dead letters", listHref],
  ];
  const content = [
    pageHeader({
      trail,
      title: `Message ${letter.source_offset}`,
      ...job?.header,
      badges: badge("Dead", "bad"),
      buttons,
    }),
    why,
    await partsCard(visit, story),
    h(
      "div.columns",
      { "data-key": "columns" },
      h("div", {}, timeline, details),
      h("div", {}, story && savedCards(story), bodyCard(letter), headersCard(letter)),
    ),
  ];
  return { title: `Dead message ${letter.source_offset} of ${topic}/${name}`, ...job?.view, content };
}

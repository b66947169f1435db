// Retries or cancels the parts of a group, where the follow-up itself stays as it is.

import { call, subscriptionPath } from "../lib/api.js";
import { command } from "../lib/command.js";
import { plural } from "../lib/format.js";
import { loadStory } from "../lib/story.js";
import { Recount, openAction } from "../ui/dialog.js";
import { isUnfinished } from "../ui/fate.js";

/** @import { Int } from "../types.js" */
/** @typedef {{sub: {topic: string, name: string}, offset: Int, id: string}} FollowUp */

const EDITS = /** @type {const} */ ({
  retry: {
    action: "run_again",
    state: "dead",
    verb: "Retry",
    done: "Retrying",
    effect: "will run again, with attempts reset. So will the dead parts of nested groups",
    needsUnfinished: true,
  },
  cancel: {
    action: "cancel",
    state: "unfinished",
    verb: "Cancel",
    done: "Cancelling",
    effect: "will be cancelled, including running ones and nested groups",
    needsUnfinished: false,
  },
});

/** @type {(kind: keyof typeof EDITS, followUp: FollowUp) => void} */
export function editParts(kind, { sub, offset, id }) {
  const { action, state, verb, done, effect, needsUnfinished } = EDITS[kind];
  const path = subscriptionPath(sub, "messages", "edit");
  const body = { action, offsets: [BigInt(offset)] };
  /** Returns the number of parts to change. In its other states, the request would also change the follow-up. */
  const countParts = async (/** @type {AbortSignal} */ signal) => {
    const story = await loadStory(sub, offset, signal);
    if (isUnfinished(story) === needsUnfinished) return story.parts?.[state] ?? 0;
    throw new Error(`the follow-up has ${needsUnfinished ? "ended" : "been retried"} meanwhile, so nothing is changed`);
  };
  let counted = 0;
  openAction({
    title: `${verb} the ${state} parts`,
    intro: `The group of job ${id}. The follow-up stays as it is.`,
    confirm: verb,
    isDestructive: kind === "cancel",
    command: () => command(`job ${kind}`, [id]),
    async preview(_, { signal }) {
      // The broker's preview refuses a token that lacks the right to a part's queue.
      await call("POST", path, { query: { preview: true }, body, signal });
      counted = Number(await countParts(signal));
      const parts = plural(counted, `${state} part`);
      return { text: `${parts} ${effect}.`, confirm: `${verb} ${parts}`, isPointless: counted === 0 };
    },
    async run(_, { signal }) {
      if (Number(await countParts(signal)) > counted) throw new Recount();
      const { changed } = await call("POST", path, { body });
      return changed > 0 ? `${done} the ${state} parts.` : `The group has no ${state} parts any more.`;
    },
  });
}

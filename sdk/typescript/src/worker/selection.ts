// Chooses the handlers that a process runs, by the options `only` and `exclude`.

import { clearTimeout, setTimeout } from "../clock.js";
import { DEAD_SUBSCRIPTION } from "../job-edits.js";
import { SUBSCRIPTION } from "../task.js";

export type Patterns = string | readonly string[];

/** Handlers may be added at any time, so a pattern counts as unmatched once none has been added for this long. */
const QUIET_MS = 5000;

export class Selection {
  readonly #only: string[];
  readonly #exclude: string[];
  readonly #unmatched: Set<string>;
  readonly #logError: (message: string) => void;
  #timer: ReturnType<typeof setTimeout> | undefined;
  #hasChosen = false;

  constructor({ only, exclude }: { only?: Patterns; exclude?: Patterns }, logError: (message: string) => void) {
    this.#only = parse(only);
    this.#exclude = parse(exclude);
    this.#unmatched = new Set([...this.#only, ...this.#exclude]);
    this.#logError = logError;
  }

  /** Returns true if this handler should run. */
  choose(topic: string, subscription: string): boolean {
    const matching = (patterns: string[]) => patterns.filter((pattern) => matches(pattern, topic, subscription));
    const only = matching(this.#only);
    const exclude = matching(this.#exclude);
    const isWanted = this.#only.length === 0 || only.length > 0 || this.implies(topic, subscription);
    const isChosen = isWanted && exclude.length === 0;
    for (const pattern of [...only, ...exclude]) this.#unmatched.delete(pattern);
    this.#hasChosen ||= isChosen;
    clearTimeout(this.#timer);
    if (this.#unmatched.size > 0) this.#timer = setTimeout(() => this.#report(), QUIET_MS);
    // A process with nothing to run must not exit before it has said why.
    if (this.#hasChosen) this.#timer?.unref();
    return isChosen;
  }

  /** Returns true for an `onDead` hook that `only` does not name, but whose queue it chooses. */
  implies(topic: string, subscription: string): boolean {
    const suffix = `.${SUBSCRIPTION}.dead`;
    if (subscription !== DEAD_SUBSCRIPTION || !topic.endsWith(suffix)) return false;
    const namesQueue = (pattern: string) => matches(pattern, topic.slice(0, -suffix.length), SUBSCRIPTION);
    const isNamed = this.#only.some((pattern) => matches(pattern, topic, subscription));
    return !isNamed && this.#only.some(namesQueue) && !this.#exclude.some(namesQueue);
  }

  #report(): void {
    for (const pattern of this.#unmatched) this.#logError(`no handler matches the pattern "${pattern}"`);
    this.#unmatched.clear();
    process.once("beforeExit", () => {
      if (!this.#hasChosen) process.exitCode = 1;
    });
  }
}

function parse(patterns: Patterns = []): string[] {
  return [patterns].flat().flatMap((text) => text.split(/[\s,]+/).filter(Boolean));
}

function matches(pattern: string, topic: string, subscription: string): boolean {
  const source = pattern.replace(/[^\w*]/g, "\\$&").replace(/\*+/g, ".*");
  return new RegExp(`^${source}$`).test(pattern.includes("/") ? `${topic}/${subscription}` : topic);
}

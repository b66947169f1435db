// Chooses the member of a cluster that gets the requests, and leaves one that has frozen.
//
// No timeout can tell a frozen member from a long poll or a slow upload. So a member is left only if its requests make
// no progress, and it ignores a probe to which another member responds. Only requests that are safe to repeat are ended.

import { now, sleepInBackground } from "./clock.js";
import { ISOLATES_REQUESTS } from "./isolation.js";
import type { Transport, Watch } from "./transport.js";

// How long a request, or a long poll, makes no progress before its member is probed.
const STALL_MS = 1000;
const POLL_STALL_MS = 2000;
/** How long a member has for its probe before the others get one. */
const PROBE_MS = 1000;
/** How long it still has after another has responded. */
const GRACE_MS = 500;
const PROBE_TIMEOUT_MS = 3000;
/** How long a frozen member is passed over. */
const AVOID_MS = 10_000;
/** How often a slow member is left. The other members may all be out of reach. */
const LEAVE_INTERVAL_MS = 60_000;

export interface Attempt extends Watch {
  readonly startedAt: number;
  readonly stallMs: number;
  readonly isIdempotent: boolean;
}

export class Member {
  readonly url: string;
  readonly attempts = new Set<Attempt>();
  progressAt = -Infinity;
  avoidUntil = -Infinity;
  isWatched = false;

  constructor(url: string) {
    this.url = url;
  }

  readonly onProgress = (): void => {
    this.progressAt = now();
  };
}

export class Members {
  current: Member;
  readonly #all: readonly Member[];
  readonly #transport: Transport;
  #mayLeaveAt = -Infinity;

  constructor(urls: readonly string[], transport: Transport) {
    this.#all = urls.map((url) => new Member(url));
    this.#transport = transport;
    this.current = this.#all[0] ?? new Member("");
  }

  get count(): number {
    return this.#all.length;
  }

  /** Adds an attempt to those of a member, if it may have to be ended. The caller removes it at its end. */
  watch(member: Member, call: { isIdempotent?: boolean; isLongPoll?: boolean }): Attempt | undefined {
    if (ISOLATES_REQUESTS || (this.count < 2 && !call.isLongPoll)) return undefined;
    const attempt = {
      startedAt: now(),
      stallMs: call.isLongPoll ? POLL_STALL_MS : STALL_MS,
      isIdempotent: call.isIdempotent ?? true,
      onProgress: member.onProgress,
      abandon: undefined,
    };
    member.attempts.add(attempt);
    if (!member.isWatched && this.count > 1) void this.#follow(member);
    return attempt;
  }

  /** Moves on to the next member, unless another request already has. */
  leave(member: Member): void {
    if (member !== this.current) return;
    const others = this.#after(member);
    this.current = others.find(({ avoidUntil }) => avoidUntil <= now()) ?? others[0] ?? member;
  }

  /** Notes a request that got no response. With one URL there are no probes, so only this ends its long polls early. */
  noteSilence(member: Member): void {
    if (this.count === 1) endAttempts(member, new Error("another request to it has timed out"));
  }

  leaveSlow(member: Member): void {
    if (member !== this.current || now() < this.#mayLeaveAt) return;
    this.#mayLeaveAt = now() + LEAVE_INTERVAL_MS;
    this.leave(member);
  }

  async #follow(member: Member): Promise<void> {
    member.isWatched = true;
    while (member.attempts.size > 0) {
      const leftMs = this.#stalledAt(member) - now();
      await (leftMs > 0 ? sleepInBackground(Math.min(leftMs, STALL_MS)) : this.#examine(member));
    }
    member.isWatched = false;
  }

  #stalledAt(member: Member): number {
    let first = Infinity;
    for (const { startedAt, stallMs, isIdempotent } of member.attempts) {
      if (!isIdempotent && member !== this.current) continue;
      first = Math.min(first, Math.max(startedAt, member.progressAt) + stallMs);
    }
    return first;
  }

  async #examine(member: Member): Promise<void> {
    const { progressAt } = member;
    const isSilent = () => member.progressAt === progressAt && member.attempts.size > 0;
    const probes: Watch[] = [];
    this.#probe(member, probes).catch(() => undefined);
    await sleepInBackground(PROBE_MS);
    if (isSilent()) {
      const askedAt = now();
      const other = await Promise.any(this.#after(member).map((one) => this.#probe(one, probes))).catch(
        () => undefined,
      );
      // Whatever has delayed the other's response, such as a saturated link, may also delay this member's.
      if (other) await sleepInBackground(GRACE_MS + now() - askedAt);
      if (other && isSilent()) this.#abandon(member, other);
    }
    for (const probe of probes) probe.abandon?.(new Error("the probe is no longer needed"));
  }

  /** Resolves if the member reaches its leader. `/ready` would not pass a proxy that forwards only the API. */
  async #probe(member: Member, probes: Watch[]): Promise<Member> {
    const watch = { onProgress: () => undefined };
    probes.push(watch);
    const { status } = await this.#transport.send(member.url, "/v1/whoami", {
      method: "GET",
      token: this.#transport.token(),
      body: undefined,
      timeoutMs: PROBE_TIMEOUT_MS,
      lane: "urgent",
      watch,
    });
    if (status >= 500) throw new Error(`${member.url} cannot serve`);
    member.onProgress();
    return member;
  }

  #abandon(member: Member, other: Member): void {
    const reason = new Error(`it has gone silent, while ${other.url} responds`);
    member.avoidUntil = now() + AVOID_MS;
    if (this.current === member) this.current = other;
    endAttempts(member, reason);
  }

  #after(member: Member): Member[] {
    const index = this.#all.indexOf(member);
    return [...this.#all.slice(index + 1), ...this.#all.slice(0, index)];
  }
}

/** The newest go first, or those that wait for a socket would get the places of the others. */
function endAttempts(member: Member, reason: Error): void {
  for (const attempt of [...member.attempts].reverse()) {
    if (!attempt.isIdempotent) continue;
    member.attempts.delete(attempt);
    attempt.abandon?.(reason);
  }
}

// Lets thousands of calls share an abort signal. Adding or removing a listener searches all others, so it gets only one.

const followers = new WeakMap<AbortSignal, Set<AbortController>>();

/** Runs `work` with a signal of its own, which follows `shared`. */
export async function withOwnSignal<T>(
  shared: AbortSignal | undefined,
  work: (signal?: AbortSignal) => Promise<T>,
): Promise<T> {
  if (!shared || shared.aborted) return work(shared);
  const own = new AbortController();
  const all = followers.get(shared) ?? new Set<AbortController>();
  followers.set(shared, all.add(own));
  if (all.size === 1) shared.addEventListener("abort", abortFollowers);
  try {
    return await work(own.signal);
  } finally {
    all.delete(own);
    if (all.size === 0) shared.removeEventListener("abort", abortFollowers);
  }
}

function abortFollowers({ target }: Event): void {
  const shared = target as AbortSignal;
  for (const own of followers.get(shared) ?? []) own.abort(shared.reason);
}

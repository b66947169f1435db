// The clock and the timers as they were when the library was loaded, so that a test's fake timers do not stop it.

export const { setTimeout, clearTimeout } = globalThis;

/** Returns monotonic milliseconds. */
export const now = performance.now.bind(performance);

export function sleep(ms: number): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, ms));
}

/** Sleeps without keeping the process alive. */
export function sleepInBackground(ms: number): Promise<void> {
  // Outside Node, a timer is a number.
  return new Promise((resolve) => (setTimeout(resolve, ms) as Partial<NodeJS.Timeout>).unref?.());
}

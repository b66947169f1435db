// Parses JSON that may have integers beyond 2^53, such as the 64-bit IDs of a sender in another language.
//
// JSON does not tell those from the large numbers of JavaScript, which therefore cannot be sent.

export type Parse = (json: string) => unknown;

/** 2^53 has 16 digits, and begins with 9. A reviver is too slow for every payload. */
const MAY_HAVE_LARGE = /(?<![\w."])(\d{17}|9\d{15})/;

/** Returns a parser that gives such integers as text, or else warns if one arrives as another. */
export function parserOf(asText: boolean, warn: (problem: string) => void): Parse {
  const revive = (_: string, value: unknown, context?: { source: string }) => {
    if (!isLarge(value)) return value;
    const { source } = context as { source: string };
    if (/[.e]/i.test(source)) return value;
    if (asText) return source;
    // A large number from JavaScript has the digits that it prints as, so it arrives as it was sent.
    if (String(value) !== source)
      warn("an integer beyond 2^53 arrives rounded; send it as text, or remove largeIntegersAsText: false");
    return value;
  };
  return (json) => JSON.parse(json, MAY_HAVE_LARGE.test(json) ? revive : undefined) as unknown;
}

export function isLarge(value: unknown): value is number {
  return typeof value === "number" && Math.abs(value) > Number.MAX_SAFE_INTEGER;
}

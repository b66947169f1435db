// Parses JSON that may have integers beyond 2^53, such as the 64-bit IDs of a sender in another language.

export type Parse = (json: string) => unknown;

/** 2^53 has 16 digits. */
const MAY_HAVE_LARGE = /(?<![\w."])\d{16}/;
/** An escape, a quote or a number. A pattern for a whole string would overflow the stack on a long one. */
const TOKEN = /\\.|"|-?\d[\d.eE+-]*/g;
const INTEGER = /^-?\d+$/;

/** Returns a parser that gives such integers as text, or else warns if one arrives as another. */
export function parserOf(asText: boolean, warn: (problem: string) => void): Parse {
  return (json) => {
    const value: unknown = JSON.parse(json);
    if (!MAY_HAVE_LARGE.test(json)) return value;
    const large = largeIntegers(json);
    if (asText) return large.length === 0 ? value : (JSON.parse(quoted(json, large)) as unknown);
    // A large number from JavaScript has the digits that it prints as, so it arrives as it was sent.
    if (large.some(({ digits }) => String(Number(digits)) !== digits)) {
      warn("an integer beyond 2^53 arrives rounded; send it as text, or remove largeIntegersAsText: false");
    }
    return value;
  };
}

interface Literal {
  digits: string;
  index: number;
}

function largeIntegers(json: string): Literal[] {
  const found: Literal[] = [];
  let isInString = false;
  for (const { 0: token, index } of json.matchAll(TOKEN)) {
    if (token === '"') isInString = !isInString;
    else if (!isInString && INTEGER.test(token) && !Number.isSafeInteger(Number(token)))
      found.push({ digits: token, index });
  }
  return found;
}

function quoted(json: string, literals: Literal[]): string {
  let [text, end] = ["", 0];
  for (const { digits, index } of literals) {
    text += `${json.slice(end, index)}"${digits}"`;
    end = index + digits.length;
  }
  return text + json.slice(end);
}

// Reads, writes and indents JSON without rounding numbers. JavaScript's numbers are exact only up to 2^53.

/** The maximum depth that `indent` shows. Without it, the output could grow with the square of the input. */
const INDENT_MAX = 24;

/**
 * Parses JSON. An integer that a number cannot hold exactly becomes a string of its digits.
 * @param {string} text
 * @param {string[]} verbatim The names of the fields whose values stay JSON text, because they are the user's.
 * @returns {any}
 */
export function parse(text, verbatim = []) {
  if (verbatim.length === 0 && !/\d{16}/.test(text)) return JSON.parse(text);
  const names = verbatim.map((name) => `"${name}"`);
  const isInexact = (/** @type {string} */ token) => /^-?\d{16,}$/.test(token) && !Number.isSafeInteger(Number(token));
  const all = [...tokens(text)];
  let exact = "";
  for (let at = 0; at < all.length;) {
    const isVerbatim = all[at - 1] === ":" && names.includes(all[at - 2]);
    const end = isVerbatim ? endOfValue(all, at) : at + 1;
    const part = all.slice(at, end).join("");
    exact += isVerbatim || isInexact(part) ? JSON.stringify(part) : part;
    at = end;
  }
  return JSON.parse(exact);
}

/**
 * Writes JSON in which a bigint is a number.
 * @param {unknown} value
 * @returns {string}
 */
export function stringify(value) {
  if (typeof value === "bigint") return String(value);
  if (Array.isArray(value)) return `[${value.map(stringify)}]`;
  if (typeof value !== "object" || value === null) return JSON.stringify(value);
  const fields = Object.entries(value).filter(([, field]) => field !== undefined);
  return `{${fields.map(([name, field]) => `${JSON.stringify(name)}:${stringify(field)}`)}}`;
}

/** @param {string} text */
export function isValid(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/**
 * Indents valid JSON. Only white space changes, so numbers, escapes and repeated names stay as they were sent.
 * @param {string} text
 * @returns {Generator<{text: string, kind?: "name" | "string" | "literal"}>}
 */
export function* indent(text) {
  const all = [...tokens(text)];
  let depth = 0;
  const line = () => `\n${"  ".repeat(Math.min(depth, INDENT_MAX))}`;
  for (const [at, token] of all.entries()) {
    if (token === "{" || token === "[") {
      depth += 1;
      yield { text: "}]".includes(all[at + 1]) ? token : token + line() };
    } else if (token === "}" || token === "]") {
      depth -= 1;
      yield { text: "{[".includes(all[at - 1]) ? token : line() + token };
    } else if (token === "," || token === ":") {
      yield { text: token + (token === "," ? line() : " ") };
    } else {
      yield { text: token, kind: all[at + 1] === ":" ? "name" : token[0] === '"' ? "string" : "literal" };
    }
  }
}

/**
 * Returns the index after the last token of the value that starts at `at`.
 * @type {(all: string[], at: number) => number}
 */
function endOfValue(all, at) {
  let depth = 0;
  do {
    if (all[at] === "{" || all[at] === "[") depth += 1;
    else if (all[at] === "}" || all[at] === "]") depth -= 1;
    at += 1;
  } while (depth > 0 && at < all.length);
  return at;
}

/**
 * Yields the strings, literals and punctuation of JSON text.
 * @param {string} text
 */
function* tokens(text) {
  const next = /[{}[\],:"]|[^\s{}[\],:"]+/g;
  for (let found = next.exec(text); found; found = next.exec(text)) {
    if (found[0] === '"') {
      let end = found.index + 1;
      while (end < text.length && text[end] !== '"') end += text[end] === "\\" ? 2 : 1;
      next.lastIndex = end + 1;
    }
    yield text.slice(found.index, next.lastIndex);
  }
}

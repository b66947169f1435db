// The headers that every request to a cluster has: the library's name, and those that the application adds.

import { VERSION } from "../version.js";

export type HeaderFields = Readonly<Record<string, string>>;

// Half of the broker's limits on a request's head.
const COUNT_MAX = 50;
const BYTES_MAX = 8192;
/** These describe the connection or the body, which the library manages. */
const RESERVED = /^(host|connection|keep-alive|upgrade|expect|te|(accept|transfer)-encoding|content-.*)$/;

/** Checks the option `headers`, and returns all headers by their names in lower case. Errors never quote a value. */
export function requestHeaders(given: HeaderFields | undefined, access: { hasToken: boolean }): HeaderFields {
  if (given !== undefined && Object.prototype.toString.call(given) !== "[object Object]")
    throw new TypeError("the option headers must be a plain object from names to text");
  const fields = Object.entries<unknown>(given ?? {}).map(([name, value]) => checkedField(name, value));
  if (fields.length > COUNT_MAX || fields.flat().join("").length > BYTES_MAX)
    throw new RangeError(`the option headers may have at most ${COUNT_MAX} headers and ${BYTES_MAX} bytes`);
  if (access.hasToken && fields.some(([name]) => name === "authorization"))
    throw new TypeError("the token needs the header Authorization; give the gateway's credentials in another header");
  // A browser names itself, and would ask the server's permission for another name.
  const agent = "document" in globalThis ? undefined : { "user-agent": `millpond-typescript/${VERSION}` };
  return { ...agent, ...Object.fromEntries(fields) };
}

function checkedField(name: string, value: unknown): [string, string] {
  if (!/^[!#$%&'*+.^`|~\w-]+$/.test(name))
    throw new TypeError("a name in the option headers is invalid; use letters, digits and hyphens");
  if (RESERVED.test(name.toLowerCase()))
    throw new TypeError(`the option headers cannot have ${name}, because the library manages that`);
  if (typeof value !== "string" || !/^[ -~]*$/.test(value.trim()))
    throw new TypeError(`${name} in the option headers must be one line of printable ASCII text`);
  return [name.toLowerCase(), value.trim()];
}

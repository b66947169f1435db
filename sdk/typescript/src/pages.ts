// Reads a list of the HTTP API page by page.

import type { Call, Connection } from "./connection.js";

export async function* listAll<T>(
  connection: Connection,
  path: string,
  parameters: URLSearchParams,
  options: Partial<Call> = {},
): AsyncGenerator<T, void> {
  let query: string | undefined = `?${parameters.toString()}`;
  while (query !== undefined) {
    const { text, link } = await connection.call({ ...options, method: "GET", path: path + query });
    yield* JSON.parse(text) as T[];
    query = /<(\?[!-~]*?)>/.exec(link ?? "")?.[1];
  }
}

// Sends a declaration, and repeats an unchanged one as the digest that the broker has returned for it.

import type { Call, Connection } from "./connection.js";
import { toMillpondError } from "./errors.js";

export class DigestSender {
  readonly #connection: Connection;
  #last: { content: string; digest: string } | undefined;

  constructor(connection: Connection) {
    this.#connection = connection;
  }

  async post<T>(
    request: { repeat?: boolean },
    worker: { subscriptions?: unknown } | undefined,
    options: Partial<Call>,
  ): Promise<T> {
    const content = JSON.stringify([{ ...request, repeat: undefined }, worker?.subscriptions]);
    const post = async (body: object) => {
      const result = await this.#connection.json<T & { digest?: string | null }>("POST", "/v1/declare", body, options);
      this.#last = result.digest ? { content, digest: result.digest } : undefined;
      return result;
    };
    if (request.repeat && content === this.#last?.content) {
      const { digest } = this.#last;
      try {
        return await post({ digest, repeat: true, worker: worker && { ...worker, subscriptions: undefined } });
      } catch (error) {
        // A broker forgets its digests in a restart.
        if ((toMillpondError(error).status ?? 500) >= 500) throw error;
        this.#last = undefined;
      }
    }
    return post({ ...request, worker });
  }
}

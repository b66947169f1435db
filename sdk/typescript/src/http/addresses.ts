// Chooses among the addresses of a host name.
//
// Node tries them in turn, and abandons each but the last after 500 ms, so it cannot reach a distant broker at its
// first address. Here each gets longer. A silent address would then delay every connection, so once one has timed out,
// the address that last worked goes first.

import dns from "node:dns";
import type { Socket, TcpSocketConnectOpts } from "node:net";

/** This covers the round trip to a satellite, or a handshake whose first packet is lost. */
const ATTEMPT_MS_MAX = 2000;
const ATTEMPT_MS_MIN = 250;

type Options = Pick<TcpSocketConnectOpts, "autoSelectFamilyAttemptTimeout" | "lookup">;

export class Addresses {
  #hasSilentOne = false;
  #lastWorking: string | undefined;

  /** Returns the options of a connection for a request with this timeout, which must leave time for other addresses. */
  options(timeoutMs: number): Options {
    const attemptMs = Math.min(Math.max(Math.ceil(timeoutMs / 3), ATTEMPT_MS_MIN), ATTEMPT_MS_MAX);
    return { autoSelectFamilyAttemptTimeout: attemptMs, ...(this.#hasSilentOne && { lookup: this.#lookup }) };
  }

  /** Learns from a socket that is connecting. */
  watch<T extends Socket>(socket: T): T {
    socket.once("connectionAttemptTimeout", () => (this.#hasSilentOne = true));
    socket.once("connect", () => (this.#lastWorking = socket.remoteAddress));
    return socket;
  }

  readonly #lookup: NonNullable<Options["lookup"]> = (host, options, callback) => {
    const rank = ({ address }: dns.LookupAddress) => Number(address !== this.#lastWorking);
    dns.lookup(host, options, (error, found, family) => {
      callback(error, Array.isArray(found) ? found.toSorted((a, b) => rank(a) - rank(b)) : found, family);
    });
  };
}

// A real broker for one test.

import { connectionConfig, Millpond, type MillpondOptions } from "../app.js";
import { DEFAULT_CLUSTER } from "../clusters.js";
import { type Duration, toMs } from "../duration.js";
import { warnOfOptions } from "../ignored.js";
import { drain, type DrainOptions, type JobRun } from "./drain.js";
import { spawnBroker } from "./process.js";

export interface BrokerOptions {
  /** The `millpond` binary. Default: MILLPOND_BINARY, then the server package, then PATH. */
  binary?: string;
  /** With `"manual"`, the default, time passes only in `drain` and `advance`. */
  clock?: "manual" | "real";
}

/**
 * Starts a broker with no data, which ends with this process at the latest. If MILLPOND_TEST_API is set and `binary` is
 * not, it uses the broker at that URL instead, with whatever data that has.
 */
export async function startBroker(options: BrokerOptions = {}): Promise<TestBroker> {
  const { binary, clock = "manual" } = options;
  warnOfOptions((text) => console.warn(`millpond: ${text}`), "startBroker", options, ["binary", "clock"]);
  const external = process.env.MILLPOND_TEST_API;
  if (external && binary === undefined) return new TestBroker({ api: external }, () => Promise.resolve());
  const broker = await spawnBroker(binary, clock === "manual" ? ["--manual-clock"] : []);
  return new TestBroker({ api: broker.api, token: "" }, () => broker.stop());
}

export class TestBroker {
  /** The URL of the HTTP API. */
  readonly api: string;
  readonly #access: MillpondOptions;
  readonly #admin: Millpond;
  readonly #apps: Millpond[] = [];
  readonly #kill: () => Promise<void>;

  /** @internal */
  constructor(access: MillpondOptions & { api: string }, kill: () => Promise<void>) {
    this.api = access.api;
    this.#access = access;
    this.#admin = this.app();
    this.#kill = kill;
  }

  /** Returns a client whose every cluster is this broker. Its handlers run only in `drain`, unless `startWorkers` is true. */
  app(options: MillpondOptions = {}): Millpond {
    const { urls, token = "", tokenFile, ca } = connectionConfig({ ...this.#access, ...options }, DEFAULT_CLUSTER, 0);
    const access = { api: urls, token, tokenFile, ca };
    const clusters = Object.fromEntries(
      Object.entries(options.clusters ?? {}).map(([name, given]) => [name, { ...given, ...access }]),
    );
    const app = new Millpond({ startWorkers: false, stopOnSignal: false, ...this.#access, ...options, clusters });
    this.#apps.push(app);
    return app;
  }

  /** Runs the app's handlers, one job at a time, until no message is ready and `advance` has passed. */
  async drain(app: Millpond, options: DrainOptions = {}): Promise<JobRun[]> {
    if (!app.registered) {
      throw new TypeError("this app's workers run by themselves; create it with broker.app(), or startWorkers: false");
    }
    warnOfOptions(app.warnOnce, "drain", options, ["advance", "maxJobs"]);
    return drain(app.connection, app.identity, app.registered, options, (ms, untilReady) =>
      this.#advance(ms, untilReady),
    );
  }

  /** Moves the broker's clock, and runs no handler. */
  async advance(duration: Duration): Promise<void> {
    await this.#advance(toMs("the duration", duration), []);
  }

  /** Closes the clients from `app`, ends the broker and removes its data. */
  async stop(): Promise<void> {
    await Promise.all(this.#apps.splice(0).map((app) => app.close()));
    await this.#kill();
  }

  /** Returns the time that is left when a subscription of `untilReady` gets a message. */
  async #advance(ms: number, untilReady: string[]): Promise<number> {
    const body = { by_ms: ms, until_ready: untilReady.length > 0 ? untilReady : undefined };
    return (await this.#admin.request<{ remaining_ms: number }>("POST", "/v1/clock/advance", body)).remaining_ms;
  }
}

// The steps and saved values of one run of a job.
//
// One save is in flight at a time, and the values that arrive meanwhile form the next, so a name ends with its last value.
// An abort and a value that cannot be stored are noted on the job or here. They decide the run, whatever the handler catches.
// A save that is stored returns normally, even if the job was aborted meanwhile, because its caller may undo work otherwise.

import { AsyncLocalStorage } from "node:async_hooks";

import { byteLength, toText } from "../bytes.js";
import { sleep } from "../clock.js";
import { checkArrival, codecOf, type DataCodec, decodeNullable, type StandardSchema } from "../codec.js";
import { backoffMs } from "../connection.js";
import { type MillpondError, messageOf } from "../errors.js";
import { checkSelection } from "../job-selection.js";
import { SAVED_VALUE_BYTES_MAX } from "../limits.js";
import { parseWithin } from "../reports.js";
import { isUsersValue } from "../stored.js";
import { Reject } from "./outcomes.js";
import type { SavedJson } from "./protocol.js";
import type { PendingSends, Scope, StepCall } from "./sends.js";
import { mayConcernBody } from "./settle.js";

export interface StepOptions<R> {
  /** A schema or a function that validates the stored JSON, and gives the step its type, like a task's `result`. */
  schema: StandardSchema<R> | ((json: unknown) => R | Promise<R>);
}

/** @internal What steps need of their job. */
export interface StepHost {
  /** The messages that must be stored with a value, because a run that finds it may not make them again. */
  readonly sends: PendingSends;
  /** Returns why the job is aborted, if it is. */
  checkAborted(): Error | undefined;
  extend(): void;
  /** Sends values to the broker once. Resolves with the error if they may not be stored. */
  store(values: SavedJson[]): Promise<MillpondError | undefined>;
  /** Gets the oldest running step. */
  noteStep(name: string | undefined): void;
}

interface Batch {
  values: Map<string, SavedJson>;
  /** For each of its saves, the call that adds its messages to the stored ones. */
  storeSends: (() => void)[];
  bytes: number;
  stored: Promise<void>;
}

const NAME_BYTES_MAX = 200;
// A batch ends at this size or number. Many proxies refuse 1 MiB.
const BATCH_BYTES_MAX = 256 << 10;
const BATCH_NAMES_MAX = 100;
const PLAIN = codecOf<unknown>(undefined);

const runningStep = new AsyncLocalStorage<{ steps: Steps; call: StepCall }>();

/** @internal */
export class Steps {
  /** The job is waiting for the broker, so its timeout does not run. */
  isSaving = false;
  readonly #host: StepHost;
  /** Each value is kept as JSON, so that a handler cannot change it. */
  readonly #saved = new Map<string, string>();
  /** The names that this run has used, and whether for a step. */
  readonly #used = new Map<string, boolean>();
  /** Oldest first. Each change replaces the array, because sends keep it. */
  #running: readonly StepCall[] = [];
  /** The calls that have not ended. None of these promises rejects. */
  readonly #calls = new Set<Promise<unknown>>();
  /** The step that each error has left first. */
  readonly #sources = new Map<unknown, string>();
  /** The batch that still takes values, and the end of the last. */
  #next: Batch | undefined;
  #lastStored: Promise<unknown> = Promise.resolve();
  #failure: Error | undefined;
  /** While it is closing, running steps may finish and save, but none starts. */
  #state: "open" | "closing" | "closed" = "open";

  constructor(host: StepHost, saved: readonly Omit<SavedJson, "step">[]) {
    this.#host = host;
    for (const { name, value } of saved.filter(isUsersValue)) this.#saved.set(name, JSON.stringify(value ?? null));
  }

  readonly step = (name: string, run: () => unknown, options?: StepOptions<unknown>): Promise<unknown> =>
    this.#track(this.#step(name, run, options));

  readonly save = (name: string, value: unknown): Promise<void> => this.#track(this.#save(name, value));

  readonly saved = (name: string, fallback?: unknown): unknown => {
    checkName(name);
    this.#host.sends.noteRead(name, this.#enclosing);
    const json = this.#saved.get(name);
    return json === undefined && fallback === undefined ? undefined : JSON.parse(json ?? JSON.stringify(fallback));
  };

  /** Returns the step that an error has left, if any. */
  sourceOf(error: unknown): string | undefined {
    return this.#sources.get(error);
  }

  /**
   * The steps that the running code sends for. A callback has the async context in which its stream or connection was
   * opened. So code outside all steps, or left behind by one that has failed, may be working for any running step.
   */
  get scope(): Scope {
    const step = this.#enclosing;
    if (step && step.state !== "failed") return { step };
    return step || this.#running.length > 0 ? { beside: this.#running } : {};
  }

  /** Begins another run, because the hook `around` may call the handler again. */
  reopen(): void {
    this.#state = "open";
    this.#used.clear();
  }

  /**
   * Waits for the saves in progress, once the handler has ended. If the job will run again, it also waits for the steps
   * that are still running beside the one that threw, so that they neither overlap that run nor repeat in it.
   */
  async close(handler: "returned" | "threw"): Promise<void> {
    this.#state = "closing";
    if (handler === "threw") while (this.#calls.size > 0) await Promise.all(this.#calls);
    this.#state = "closed";
    await this.#lastStored;
    if (this.#failure) throw this.#failure;
  }

  async #step(name: string, run: () => unknown, options: StepOptions<unknown> | undefined): Promise<unknown> {
    checkName(name);
    if (typeof run !== "function")
      throw new TypeError('a step takes a function, as in job.step("ocr", () => ocr(file))');
    const codec = codecOfStep(options);
    if (this.#stop) return this.#halt();
    if (this.#state !== "open") throw this.#tooLate("step");
    this.#claim(name, true);
    const saved = this.#saved.get(name);
    const { sends } = this.#host;
    if (saved !== undefined) {
      sends.reach(name, this.#enclosing);
      return this.#decodeSaved(name, codec, saved);
    }

    const call = sends.beginStep(name, this.#enclosing);
    this.#running = [...this.#running, call];
    this.#noteRunning();
    try {
      const value = await runningStep.run({ steps: this, call }, run);
      if (value instanceof Error) throw value;
      // A step that was aborted may have returned only some of its result.
      this.#throwIfAborted();
      const json = this.#encode(name, value);
      if (value !== undefined) {
        const checking = async () => checkArrival(codec, value, json, { isStrict: true });
        await checking().catch((error: unknown) => this.#refuseValue(name, error));
      }
      const decoded = await decodeNullable(codec, json).catch((error: unknown) => this.#refuseValue(name, error));
      // The handler has returned without this step, so nothing will read its value.
      if ((this.#state as string) !== "closed") await this.#store(name, json, true, sends.finishStep(call));
      return decoded;
    } catch (error) {
      if (call.state === "running") call.state = "failed";
      if (!this.#sources.has(error)) this.#sources.set(error, name);
      if (!this.#saved.has(name)) this.#used.delete(name);
      throw error;
    } finally {
      this.#running = this.#running.filter((other) => other !== call);
      this.#noteRunning();
    }
  }

  async #save(name: string, value: unknown): Promise<void> {
    checkName(name);
    if (this.#stop) return this.#halt();
    if (this.#state === "closed") throw this.#tooLate("save");
    this.#claim(name, false);
    const json = this.#encode(name, value);
    try {
      if (value !== undefined) void checkArrival(PLAIN, value, json, { isStrict: true });
    } catch (error) {
      this.#refuseValue(name, error);
    }
    this.#host.sends.noteSave(name, JSON.parse(json));
    await this.#store(name, json, false, this.#host.sends.prepareSave(name, this.#enclosing));
  }

  /** The step of this job that the running code is in, or has been started by. */
  get #enclosing(): StepCall | undefined {
    const scope = runningStep.getStore();
    return scope?.steps === this ? scope.call : undefined;
  }

  /** The error that has decided this run. */
  get #stop(): Error | undefined {
    return this.#host.checkAborted() ?? this.#failure;
  }

  /** Rejects after a turn of the event loop, so that a loop that catches every error does not block the worker. */
  async #halt(): Promise<never> {
    await sleep(0);
    throw this.#stop as Error;
  }

  #throwIfAborted(): void {
    const aborted = this.#host.checkAborted();
    if (aborted) throw aborted;
  }

  /** Notes a call until it ends. An error that decides the run anyway must not also end the process as unhandled. */
  #track<T>(call: Promise<T>): Promise<T> {
    const result = call.catch((error: unknown) => {
      if (this.#stop ?? this.#state !== "open") result.catch(() => undefined);
      throw error;
    });
    const forget = () => this.#calls.delete(ended);
    const ended: Promise<unknown> = call.then(forget, forget);
    this.#calls.add(ended);
    return result;
  }

  #tooLate(call: string): Error {
    return new Error(`job.${call} was called after the handler had ended; await the code that calls it`);
  }

  #claim(name: string, isStep: boolean): void {
    const used = this.#used.get(name);
    const shown = JSON.stringify(name);
    if (used && isStep) {
      throw new TypeError(`the step ${shown} was already used in this run; in a loop, put the item's ID into its name`);
    }
    if ((used ?? isStep) !== isStep) {
      throw new TypeError(`${shown} names both a step and a saved value; give one of them another name`);
    }
    this.#used.set(name, isStep);
  }

  #encode(name: string, value: unknown): string {
    try {
      const json = wellFormed(toText(PLAIN.encode(value ?? null)));
      parseWithin(json, SAVED_VALUE_BYTES_MAX);
      return json;
    } catch (error) {
      return this.#refuseValue(name, error);
    }
  }

  #refuseValue(name: string, cause: unknown): never {
    const reason = `the value of ${JSON.stringify(name)} cannot be saved: ${messageOf(cause)}`;
    throw (this.#failure ??= new Reject(reason, { cause }));
  }

  async #decodeSaved(name: string, codec: DataCodec<unknown>, json: string): Promise<unknown> {
    try {
      return await decodeNullable(codec, json);
    } catch (cause) {
      const problem = `the saved value of the step ${JSON.stringify(name)} does not fit its schema: ${messageOf(cause)}`;
      throw new TypeError(`${problem}; to run the step again, rename it`, { cause });
    }
  }

  #noteRunning(): void {
    if (!this.#host.checkAborted()) this.#host.noteStep(this.#running[0]?.name);
  }

  async #store(name: string, json: string, step: boolean, storeSends: () => void): Promise<void> {
    let batch = this.#next;
    if (!batch || batch.bytes >= BATCH_BYTES_MAX || batch.values.size >= BATCH_NAMES_MAX) {
      const stored: Promise<void> = this.#lastStored.then(() => this.#send(added));
      const added: Batch = { values: new Map(), storeSends: [], bytes: 0, stored };
      this.#lastStored = added.stored.catch(() => undefined);
      batch = this.#next = added;
    }
    batch.values.set(name, { name, value: JSON.parse(json), step });
    batch.storeSends.push(storeSends);
    batch.bytes += byteLength(json);
    await batch.stored;
    this.#saved.set(name, json);
  }

  /** Repeats a save until the broker has stored it or refused it for good, or the job is aborted. */
  async #send(batch: Batch): Promise<void> {
    if (this.#next === batch) this.#next = undefined;
    for (const storeSends of batch.storeSends) storeSends();
    try {
      this.#throwIfAborted();
      this.isSaving = true;
      for (let failures = 0; ; failures++) {
        const error = await this.#attempt(batch);
        if (!error) break;
        this.#throwIfAborted();
        // The job's messages must not make its own values fail, whether at the broker's limit or at a proxy's.
        if (error.class === "request_fatal" && this.#host.sends.makeRoom()) continue;
        if (!error.isTemporary) throw (this.#failure ??= refusalOf([...batch.values.keys()], error));
        // A firewall may refuse these values for ever, so the timeout bounds that wait.
        this.isSaving = !mayConcernBody(error);
        await sleep(Math.max(backoffMs(failures), error.retryAfterMs ?? 0));
        this.#throwIfAborted();
      }
      this.#host.extend();
    } finally {
      this.isSaving = false;
    }
  }

  async #attempt(batch: Batch): Promise<MillpondError | undefined> {
    const { sends } = this.#host;
    const error = await this.#host.store([...batch.values.values(), ...sends.update()]);
    if (!error) sends.confirm();
    return error;
  }
}

function checkName(name: string): void {
  if (typeof name === "string" && name !== "" && name.isWellFormed() && byteLength(name) <= NAME_BYTES_MAX) return;
  throw new TypeError(`the name of a step or a saved value must be text of 1 to ${NAME_BYTES_MAX} bytes`);
}

/** Replaces each half of a surrogate pair, as the broker would. `JSON.stringify` writes only those as such escapes. */
function wellFormed(json: string): string {
  return json.replace(/\\(ud[89a-f]..|.)/g, (escape) => (escape.length > 2 ? "\ufffd" : escape));
}

function codecOfStep(options: StepOptions<unknown> | undefined): DataCodec<unknown> {
  if (options === undefined) return PLAIN;
  if (typeof options === "function" || "~standard" in (Object(options) as object))
    throw new TypeError("pass a step's schema as { schema }");
  checkSelection("step", options, ["schema"]);
  const codec = codecOf(options.schema);
  if (!codec.isJson) throw new TypeError("a step's value is JSON, so its schema cannot be a codec");
  return codec;
}

/** Makes the job a dead letter if a retry would only repeat its work, and be refused again. */
function refusalOf(names: string[], error: MillpondError): Error {
  if (error.status === 401 || error.status === 403 || error.class === "handle_fatal") return error;
  const others = names.length > 1 ? ` and ${names.length - 1} more` : "";
  return new Reject(`the value of ${JSON.stringify(names[0])}${others} cannot be saved: ${error.message}`, {
    cause: error,
  });
}

// Records the sends of a test without a broker, and runs them on request or, in eager mode, at once.
//
// It imitates no rule of the queue: nothing is delayed, retried, paused, filtered, ordered by key or dropped as a repeat.
// Only groups, steps and the fixed limits follow the broker, because a handler's logic depends on them.

import { AsyncLocalStorage } from "node:async_hooks";

import type { Millpond } from "../app.js";
import { byteLength, toText } from "../bytes.js";
import type { Client, Recording, RecordSend } from "../client.js";
import type { DataCodec } from "../codec.js";
import { payloadOf, ReceivedContent, TASK_HEADER } from "../content.js";
import type { TaskControl } from "../controls.js";
import { messageOf, MillpondError } from "../errors.js";
import type { Lookup, SummaryJson } from "../handle.js";
import { warnOfOptions } from "../ignored.js";
import { DEAD_SUBSCRIPTION, type JobEdit } from "../job-edits.js";
import { checkSelection } from "../job-selection.js";
import { checkMessage, excessOf } from "../limits.js";
import { type EncodedMessage, type MessageJson, messagesIn, PRIORITY_HEADER, withDelays } from "../message.js";
import { notAFollowUp, type PartJson } from "../parts.js";
import { type SendResult, sendResult } from "../publisher.js";
import type { ResultFields } from "../reports.js";
import { type SendingTask, SUBSCRIPTION } from "../task.js";
import { asDeadLetter } from "../worker/dead.js";
import { type JobStore, RunningJob } from "../worker/job.js";
import type { SavedJson, TakenMessageJson } from "../worker/protocol.js";
import { inStep } from "../worker/outcomes.js";
import type { Runner } from "../worker/runner.js";
import { type JobRun, JOBS_MAX } from "./drain.js";
import { type Ending, RecordedGroup } from "./groups.js";

/** One message that a test sent. */
export interface Recorded {
  topic: string;
  task: string | undefined;
  /** The decoded payload. */
  data: unknown;
  key: string | undefined;
  headers: Record<string, string>;
  delayMs: number | undefined;
  priority: number | undefined;
  /** The key that the sender gave. */
  idempotencyKey: string | undefined;
  /** It was sent with `outbox`. */
  outbox: boolean;
  /** These four are present only if the sender gave them. */
  coalesceKey?: string;
  debounceMs?: number;
  join?: boolean;
  partKey?: string;
  /** The number of parts with which a follow-up was sent. They are recorded after it. */
  parts?: number;
}

export interface RecorderOptions {
  /** Runs each job before its send resolves, unless it has a delay. The client needs `startWorkers: false`. */
  eager?: boolean | undefined;
  /** With false, an eager job that fails is logged and becomes dead, and its send succeeds. Default: true. */
  throwErrors?: boolean | undefined;
  /** Passes each job that fails to its queue's `onDead` hook, before its error is thrown. Default: false. */
  onDead?: boolean | undefined;
}

/** One send, which may have many messages. */
interface Sending {
  /** The codecs of the messages that are still to be added, the next one last. */
  codecs: DataCodec<unknown>[];
  outbox: boolean;
  /** Gets their IDs. */
  ids: Set<string> | undefined;
}

/** What has become of a message in one subscription. */
type Fate = Omit<SummaryJson, "id">;

interface KnownJob {
  topic: string;
  task: string | undefined;
  key: string | undefined;
  message: TakenMessageJson;
  fates: Map<string | undefined, Fate>;
  /** By subscription, and then by name. */
  saved: Map<string, Map<string, SavedJson & { at: string }>>;
  /** The codecs of each message that its runs have made for the ack, which a later run may inherit. */
  sendCodecs: Map<string, DataCodec<unknown>[]>;
  /** The subscription that runs a follow-up or a part. */
  subscription: string;
  group?: RecordedGroup<KnownJob>;
  partOf: RecordedGroup<KnownJob> | undefined;
}

const DEPTH_MAX = 50;
/** The number of eager jobs whose sends have led to the running one. */
const eagerDepth = new AsyncLocalStorage<number>();

const NOT_RUN: Fate = {
  state: "ready",
  finished: false,
  reason: "a recorder runs jobs only when the test calls its run",
};

const WAITS_FOR_PARTS: Fate = { state: "delayed", finished: false, reason: "it waits for its parts" };
/** The size up to which a status shows a saved value. */
const SHOWN_VALUE_BYTES_MAX = 1024;

/**
 * Makes a client record its sends and contact no broker, until `stop`. A send with `outbox` is recorded too. It does not
 * use its database client, so a rollback does not undo it.
 */
export function record(app: Client, options: RecorderOptions = {}): Recorder {
  return new Recorder(app, options);
}

export class Recorder {
  /** The messages so far, in order, whether or not they have run. */
  readonly sent: Recorded[] = [];
  /** The calls of `pause`, `resume`, `limit` and `resetLimits`, in order. They have no effect on `run`. */
  readonly controls: TaskControl[] = [];
  readonly #app: Client & Partial<Pick<Millpond, "registered">>;
  readonly #waiting: KnownJob[] = [];
  readonly #offsets = new Map<string, number>();
  /** The last send. Each waits for the one before, so that an asynchronous schema does not change their order. */
  #last: Promise<unknown> = Promise.resolve();
  /** By ID. A fate under no subscription holds for all. */
  readonly #jobs = new Map<string, KnownJob>();
  readonly #options: RecorderOptions;
  /** The eager runs in progress. */
  #eagerRuns = 0;
  readonly #sendAndRun: RecordSend = async (topic, message, codecs, outbox) => {
    const ids = new Set<string>();
    const sent = await this.#send(topic, message, { codecs: codecs.toReversed(), outbox, ids });
    if (this.#options.eager) await this.#runEagerly(ids);
    return sent as SendResult;
  };
  readonly #recording: Recording = Object.assign(this.#sendAndRun, {
    summary: (lookup: Lookup) => this.#last.then(() => this.#summary(lookup)),
    rows: (topic: string) => this.#jobsOf(topic).map(([message, fate]) => ({ ...message, dead_at: fate?.finished_at })),
    edit: (id: string, edit: JobEdit) => this.#edit(id, edit),
    parts: (id: string) => this.#partsOf(id),
    isPaused: (topic: string) => !!this.controls.findLast((one) => one.topic === topic && !one.task)?.paused,
    schedules: new Map(),
    control: (control: TaskControl) => void this.controls.push(control),
  });

  /** @internal */
  constructor(app: Client, options: RecorderOptions) {
    checkSelection("record", options, ["eager", "throwErrors", "onDead"]);
    this.#app = app;
    this.#options = options;
    if (options.eager && !this.#app.registered)
      throw new TypeError("for the eager mode, create the client with startWorkers: false");
    app.recording = this.#recording;
  }

  /** Returns the data of each job of a task, in its own queue and its `otherQueues`. */
  calls<T>(task: SendingTask<T>): T[] {
    const queues = [task, ...task.twins].map(({ queue }) => queue);
    return this.sent.filter((one) => queues.includes(one.topic) && one.task === task.name).map((one) => one.data as T);
  }

  /** Forgets the controls, the schedules and the messages so far, which will then not run. */
  clear(): void {
    this.sent.length = this.controls.length = this.#waiting.length = 0;
    this.#jobs.clear();
    this.#recording.schedules.clear();
  }

  /**
   * Runs each message for which the client has a handler once, in order, including those that the handlers send. It
   * throws the first error of a handler or a schema. That message does not run again.
   */
  async run(options: { maxJobs?: number } = {}): Promise<JobRun[]> {
    warnOfOptions(this.#app.warnOnce, "a recorder's run", options, ["maxJobs"]);
    return this.#run(options.maxJobs ?? JOBS_MAX);
  }

  /** With `only`, it runs the due jobs with these IDs, and adds those that they send with their acks or make due. */
  async #run(maxJobs: number, only?: Set<string>): Promise<JobRun[]> {
    const { registered, recording } = this.#app;
    if (recording !== this.#recording) throw new TypeError("this recorder has been stopped or replaced");
    if (!registered) throw new TypeError("to run its handlers, create the client with startWorkers: false");
    const runs: JobRun[] = [];
    const runnersOf = ({ topic, message, fates, group, subscription }: KnownJob) => {
      if (only && (!only.has(message.id) || fates.has(undefined))) return [];
      const runners = [...registered].filter((runner) => serves(runner, topic, message));
      return group ? runners.filter(({ config }) => config.subscription.name === subscription) : runners;
    };
    for (let count = 0; ;) {
      await this.#last;
      // Other runs may have changed the list meanwhile.
      const index = this.#waiting.findIndex((one) => runnersOf(one).length > 0);
      const next = this.#waiting[index];
      if (!next) return runs;
      const runners = runnersOf(next);
      if (count >= maxJobs) {
        throw new RangeError(`messages are still waiting after ${maxJobs} jobs; raise maxJobs if need be`);
      }
      runners.forEach(refuseFilter);
      count += runners.length;
      this.#waiting.splice(index, 1);
      this.#jobs.get(next.message.id)?.fates.clear();
      const errors = [];
      for (const runner of runners) {
        const run = await this.#runOne(runner, next, only);
        if (run.outcome === "ack") runs.push(run);
        else errors.push(run.error);
      }
      if (errors.length > 0 && (this.#options.throwErrors ?? true)) throw errors[0];
    }
  }

  /** Lets the client use its broker again. */
  stop(): void {
    if (this.#app.recording === this.#recording) this.#app.recording = undefined;
  }

  async #runEagerly(only: Set<string>): Promise<void> {
    const depth = eagerDepth.getStore() ?? 0;
    if (depth >= DEPTH_MAX)
      throw new RangeError(`eager sends are nested ${DEPTH_MAX} deep; for a chain, use sendOnAck`);
    this.#eagerRuns++;
    await eagerDepth.run(depth + 1, () => this.#run(JOBS_MAX, only)).finally(() => this.#tidy(only));
  }

  /** Reports the jobs that an eager run has left, and forgets the oldest, because a server may run for weeks. */
  #tidy(only: Set<string>): void {
    for (const { topic, message } of this.#waiting.filter((one) => only.has(one.message.id))) {
      const job = this.#jobs.get(message.id);
      const isServed = [...(this.#app.registered ?? [])].some((runner) => serves(runner, topic, message));
      const cause = job?.fates.size
        ? "has a delay; call its runNow, or the recorder's run"
        : isServed
          ? "comes after one that has failed; call the recorder's run, or set throwErrors: false"
          : "has no handler in this client";
      this.#app.warnOfSend(topic, job?.task, `the eager mode has not run a job that ${cause}`);
    }
    if (--this.#eagerRuns > 0) return;
    for (const list of [this.sent, this.#waiting]) list.splice(0, list.length - JOBS_MAX);
    for (const oldest of this.#jobs.keys()) {
      if (this.#jobs.size <= JOBS_MAX) break;
      this.#jobs.delete(oldest);
    }
  }

  /** `sendersGroup` is the group that the message may join. Resolves with undefined if that has its `partKey`. */
  #send(
    topic: string,
    encoded: Parameters<RecordSend>[1],
    sending: Sending,
    sendersGroup?: RecordedGroup<KnownJob>,
  ): Promise<SendResult | undefined> {
    const sent = this.#last.then(async () => {
      await encoded.checked;
      const item = itemOf(topic, encoded);
      if (encoded.isKeyGenerated) delete item.idempotency_key;
      return this.#add(item, sending, item.join ? sendersGroup : undefined);
    });
    this.#last = sent.catch(() => undefined);
    return sent;
  }

  async #add(
    whole: MessageJson,
    sending: Sending,
    partOf: RecordedGroup<KnownJob> | undefined,
  ): Promise<SendResult | undefined> {
    const { topic, after, join, part_key: partKey, subscription = SUBSCRIPTION, ...item } = whole;
    if (partOf && !partOf.claim(partKey)) {
      sending.codecs.length -= messagesIn(whole).length;
      return undefined;
    }
    const codec = sending.codecs.pop() as DataCodec<unknown>;
    const { outbox } = sending;
    const message = asTaken(item, this.#offsets.get(topic) ?? 0);
    const { task, key, headers, idempotencyKey } = new ReceivedContent(message);
    const own = Object.entries(headers).filter(([name]) => name !== TASK_HEADER && name !== PRIORITY_HEADER);
    const data = await Promise.resolve(codec.decode(payloadOf(message))).catch((error: unknown): unknown => {
      if (!codec.isJson) throw error;
      // The send has left the verdict of an asynchronous format to the worker.
      return JSON.parse(toText(payloadOf(message)));
    });
    const { delay_ms: delayMs, priority, coalesce_key: stored, debounce_ms: debounceMs } = item;
    const coalesceKey = task !== undefined && stored?.endsWith(`@${task}`) ? stored.slice(0, -task.length - 1) : stored;
    this.sent.push({
      topic,
      task,
      data,
      key,
      headers: Object.fromEntries(own),
      delayMs,
      priority,
      idempotencyKey,
      outbox,
      ...(coalesceKey !== undefined && { coalesceKey }),
      ...(debounceMs !== undefined && { debounceMs }),
      ...(join && { join }),
      ...(partKey !== undefined && { partKey }),
      ...(after && { parts: after.parts.length }),
    });
    const { id, offset } = message;
    const known = { fates: new Map(), saved: new Map(), subscription, partOf };
    const job: KnownJob = { topic, task, key: item.idempotency_key, message, sendCodecs: new Map(), ...known };
    this.#offsets.set(topic, offset + 1);
    this.#jobs.set(id, job);
    partOf?.add(job, { id, topic, subscription, task });
    sending.ids?.add(id);
    if (after) {
      job.fates.set(undefined, WAITS_FOR_PARTS);
      job.group = new RecordedGroup(job, after);
      for (const part of after.parts) await this.#add(part, sending, job.group);
      await this.#judge(job.group, sending.ids);
    } else {
      this.#waiting.push(job);
      if (this.#options.eager) this.#delay(id, delayMs);
    }
    return sendResult(offset, false, id);
  }

  /** Counts a job that has ended, if it is a part. `due` gets the ID of each follow-up that this makes due. */
  async #endPart(job: KnownJob, state: PartJson["state"], ending: Ending, due: Set<string> | undefined): Promise<void> {
    job.partOf?.setState(job, state, ending);
    if (job.partOf) await this.#judge(job.partOf, due);
  }

  /** Makes a follow-up due or dead, if it has no more parts to wait for. */
  async #judge(group: RecordedGroup<KnownJob>, due: Set<string> | undefined): Promise<void> {
    if (!group.isWaiting || !group.isComplete) return;
    const { followUp: job, problem } = group;
    group.isWaiting = false;
    job.fates.clear();
    if (problem === undefined) {
      this.#waiting.push(job);
      due?.add(job.message.id);
      return;
    }
    this.#note(job.message.id, job.subscription, "dead", { error: problem });
    try {
      const letter = asDeadLetter(deliveryOf(job, job.subscription), { outcome: "reject", reason: problem }, 0);
      await this.#runDeadHook(`${job.topic}.${job.subscription}.dead`, letter);
    } finally {
      await this.#endPart(job, "dead", { error: problem }, due);
    }
  }

  #partsOf(id: string): PartJson[] {
    const group = this.#jobs.get(id)?.group;
    if (!group) throw notAFollowUp(id);
    return [...group.parts.values()];
  }

  #summary(lookup: Lookup): SummaryJson {
    for (const [id, job] of [...this.#jobs].reverse()) {
      const { topic, task, key, fates } = job;
      const isNamed = lookup.id === undefined ? key === lookup.idempotency_key : id === lookup.id;
      if (!isNamed || (lookup.topic ?? topic) !== topic || (lookup.task ?? task) !== task) continue;
      const [first] = fates.keys();
      const subscription = lookup.subscription ?? first;
      const fate = fates.get(subscription) ?? fates.get(undefined) ?? NOT_RUN;
      const saved = [...(job.saved.get(subscription ?? job.subscription)?.values() ?? [])].map((one) => {
        const bytes = byteLength(JSON.stringify(one.value));
        return { ...one, bytes, value: bytes <= SHOWN_VALUE_BYTES_MAX ? one.value : undefined };
      });
      return { id, topic, ...fate, ...linksOf(job), saved };
    }
    return { id: null, state: "unknown", finished: false, reason: "the recorder has no such job" };
  }

  #jobsOf(topic: string): [TakenMessageJson, Fate | undefined][] {
    const jobs = [...this.#jobs.values()].filter((job) => job.topic === topic).reverse();
    return jobs.map(({ message, fates }) => [message, [...fates.values()][0]]);
  }

  async #edit(id: string, { action, delay_ms }: JobEdit): Promise<string> {
    const job = this.#jobs.get(id);
    const index = this.#waiting.findIndex(({ message }) => message.id === id);
    if (action === "purge") job?.partOf?.setState(job, "removed");
    if (!job || action === "purge") return this.#jobs.delete(id) ? "changed" : "not_found";
    const due = new Set([id]);
    if (action === "redrive" || action === "run_again") {
      const returning = index >= 0 || job.group?.isWaiting ? (job.group?.jobsIn("dead") ?? []) : [job];
      if (returning.length === 0) return "unfinished";
      for (const one of returning) await this.#revive(one, due);
    } else if (action === "cancel") {
      if (!(await this.#cancel(job, due))) return "leased";
    } else if (index < 0) {
      return job.group?.isWaiting ? "waits_for_parts" : "leased";
    } else {
      this.#delay(id, delay_ms);
    }
    if (this.#options.eager) await this.#runEagerly(due);
    return "changed";
  }

  /** Makes a finished job wait again. A follow-up's dead parts come first. */
  async #revive(job: KnownJob, due: Set<string>): Promise<void> {
    job.fates.clear();
    job.partOf?.setState(job, "unfinished");
    due.add(job.message.id);
    if (!job.group) {
      this.#waiting.push(job);
      return;
    }
    job.fates.set(undefined, WAITS_FOR_PARTS);
    for (const part of job.group.jobsIn("dead")) await this.#revive(part, due);
    job.group.wait();
    await this.#judge(job.group, due);
  }

  /** Cancels a job with its unfinished parts. Resolves with false if it is running. */
  async #cancel(job: KnownJob, due: Set<string>): Promise<boolean> {
    const index = this.#waiting.indexOf(job);
    if (index >= 0) this.#waiting.splice(index, 1);
    else if (job.group?.isWaiting) job.group.isWaiting = false;
    else return false;
    this.#note(job.message.id, undefined, "cancelled", { outcome: "cancelled" });
    job.saved.clear();
    for (const part of job.group?.jobsIn("unfinished") ?? []) await this.#cancel(part, due);
    await this.#endPart(job, "removed", {}, due);
    return true;
  }

  #delay(id: string, ms: number | undefined): void {
    const fates = this.#jobs.get(id)?.fates;
    fates?.clear();
    if (ms) fates?.set(undefined, { ...NOT_RUN, state: "delayed", due: new Date(Date.now() + ms).toISOString() });
  }

  #note(id: string, subscription: string | undefined, state: Fate["state"], fields: Partial<Fate> = {}): void {
    const finished = state !== "running";
    const fate = { state, finished, finished_at: finished ? new Date().toISOString() : null, ...fields };
    this.#jobs.get(id)?.fates.set(subscription, fate);
  }

  async #runDeadHook(topic: string, letter: TakenMessageJson): Promise<void> {
    if (!this.#options.onDead) return;
    const runner = [...(this.#app.registered ?? [])].find(
      ({ config }) => config.topic.name === topic && config.subscription.name === DEAD_SUBSCRIPTION,
    );
    const result = await runner?.run(new RunningJob(topic, DEAD_SUBSCRIPTION, letter, Infinity, () => undefined));
    if (result && "error" in result && (this.#options.throwErrors ?? true)) throw result.error;
  }

  async #runOne(runner: Runner, known: KnownJob, due?: Set<string>): Promise<JobRun> {
    const topic = runner.config.topic.name;
    const subscription = runner.config.subscription.name;
    const message = deliveryOf(known, subscription);
    // Unless the send has chosen its attempts, the runner must apply those of the task, as no broker does.
    const terms = { timeoutMs: Infinity, isRegistered: "max_attempts" in message };
    const { json } = runner.job(message, terms, () => undefined);
    // A job of its own has no processing timeout, not even its task's.
    const job = new RunningJob(topic, subscription, json, Infinity, () => undefined);
    job.store = storeOf(known, subscription);
    this.#note(message.id, subscription, "running");
    const { settlement, error } = await runner.run(job);
    const { result, result_error }: ResultFields = settlement.outcome === "ack" ? settlement : {};
    const codecs = job.sends.codecs(known.sendCodecs);
    const isCounted = subscription === known.subscription;
    if (settlement.outcome === "ack") {
      const ending = { result, result_error: result_error ?? null };
      this.#note(message.id, subscription, "succeeded", ending);
      known.saved.delete(subscription);
      const sending = { codecs: codecs.reverse(), outbox: false, ids: due };
      for (const output of settlement.outputs ?? []) await this.#send(output.topic.name, output, sending, known.partOf);
      if (isCounted) await this.#endPart(known, "succeeded", ending, due);
    } else {
      const ending = { failures: 1, error: inStep(messageOf(error), job.steps?.sourceOf(error)) };
      this.#note(message.id, subscription, "dead", ending);
      try {
        if (settlement.outcome === "nack" || settlement.outcome === "reject")
          await this.#runDeadHook(`${topic}.${subscription}.dead`, asDeadLetter(message, settlement));
      } finally {
        if (isCounted) await this.#endPart(known, "dead", ending, due);
      }
    }
    const outcome = settlement.outcome === "ack" ? "ack" : "nack";
    const task = job.task === undefined ? {} : { task: job.task };
    return {
      topic,
      subscription,
      ...task,
      offset: job.offset,
      attempt: 1,
      data: job.data,
      outcome,
      ...(result !== undefined && { result }),
      reason: undefined,
      error,
    };
  }
}

function linksOf({ group, partOf }: KnownJob): Pick<TakenMessageJson, "parts" | "part_of"> {
  const followUp = partOf?.followUp;
  const part_of = followUp && { id: followUp.message.id, topic: followUp.topic, subscription: followUp.subscription };
  return { parts: group?.counts, part_of };
}

function deliveryOf(job: KnownJob, subscription: string): TakenMessageJson {
  const saved = [...(job.saved.get(subscription)?.values() ?? [])];
  return { ...job.message, ...(subscription === job.subscription && linksOf(job)), saved };
}

function storeOf({ saved }: KnownJob, subscription: string): JobStore {
  return {
    save(_, values) {
      const own = new Map(saved.get(subscription));
      for (const one of values) own.set(one.name, { ...one, at: new Date().toISOString() });
      const excess = excessOf([...own.values()]);
      if (excess) return Promise.resolve(new MillpondError(excess, { class: "request_fatal", status: 413 }));
      saved.set(subscription, own);
      return Promise.resolve(undefined);
    },
  };
}

function serves({ config }: Runner, topic: string, message: TakenMessageJson): boolean {
  return config.topic.name === topic && ("handler" in config.route || !!config.route.find(message));
}

function refuseFilter({ config: { topic, subscription } }: Runner): void {
  if (!(subscription.settings.filter as string[] | undefined)?.length) return;
  throw new TypeError(`${topic.name}/${subscription.name} has a filter, which only a broker applies; use startBroker`);
}

/** Throws like a send that the broker has refused, if every broker would. */
function itemOf(topic: string, { json, raw }: EncodedMessage): MessageJson {
  if (raw) throw new RangeError("a recorder takes no message of more than 16 MiB as JSON; use startBroker");
  const item = { ...(JSON.parse(withDelays(json)) as MessageJson), topic };
  try {
    checkMessage(item);
  } catch (cause) {
    throw new MillpondError(messageOf(cause), { class: "request_fatal", status: 400, cause });
  }
  return item;
}

/** Converts a new message to its first delivery. */
function asTaken(item: Omit<MessageJson, "topic">, offset: number): TakenMessageJson {
  const added = Object.entries({ [PRIORITY_HEADER]: item.priority, "mp-idempotency-key": item.idempotency_key });
  const header_list = [
    ...(item.header_list ?? []),
    ...added.flatMap(([name, value]) => (value === undefined ? [] : [{ name, value: String(value) }])),
  ];
  return {
    ...item,
    header_list,
    headers: Object.fromEntries(header_list.flatMap(({ name, value }) => (value === undefined ? [] : [[name, value]]))),
    id: crypto.randomUUID(),
    offset,
    attempt: 1,
    deliveries: 1,
    last_attempt: item.max_attempts === 1,
    strict_fields: true,
    suspect: false,
    published_at: new Date().toISOString(),
    receipt: "",
  };
}

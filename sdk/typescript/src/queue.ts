// A queue and its tasks in Node, where they can also run.

import type { Millpond } from "./app.js";
import type { Client } from "./client.js";
import type { TopicOptions } from "./settings.js";
import { ATTEMPTS_MAX, checkedAttempts, SendingQueue, SendingTask, SUBSCRIPTION, type TaskSettings } from "./task.js";
import { Router } from "./worker/router.js";
import { checkHandler, type Handler } from "./worker/runner.js";
import type { ManagedWorker, Worker, WorkOptions } from "./worker/worker.js";

export interface QueueOptions extends Omit<WorkOptions, "filter"> {
  /** The default of the queue's tasks. Default: 16. */
  maxAttempts?: number;
  /** The settings of the queue's topic. */
  topic?: TopicOptions;
}

/** The broker's highest limits. The worker ends a task's attempts, and each wait for a deployment is a delivery. */
const UNLIMITED = { maxAttempts: ATTEMPTS_MAX, maxDeliveries: 1_000_000 };

export class Queue extends SendingQueue {
  readonly #app: Millpond;
  readonly #options: WorkOptions = {};
  #running: { router: Router; worker: ManagedWorker } | undefined;

  /** @internal */
  constructor(app: Millpond, client: Client, name: string) {
    super(client, name);
    this.#app = app;
  }

  override task<T extends object = object>(name: string, settings: TaskSettings<T> = {}): Task<T> {
    return new Task(this, name, settings);
  }

  /** @internal */
  configure({ topic, ...options }: QueueOptions): void {
    if ("filter" in options) {
      throw new TypeError("a queue cannot have a filter, because the jobs that it excludes would be lost");
    }
    checkedAttempts(options.maxAttempts);
    const given = Object.entries(options as Record<string, unknown>).filter(([, value]) => value !== undefined);
    const added = this.additions({ ...this.#options }, Object.fromEntries(given));
    if (Object.keys(added).length > 0 && this.#running?.worker.isStopping === false) {
      throw new TypeError(`the worker of the queue ${this.name} has started; give its settings before the first work`);
    }
    this.configureTopic(topic);
    Object.assign(this.#options, added);
  }

  /** @internal Adds a handler to the queue's worker, and starts that if need be. */
  serve<T>(task: Task<T>, handler: Handler<T>): Worker {
    if (!this.#running || this.#running.worker.isStopping) {
      const { maxAttempts, ...options } = this.#options;
      const router = new Router(maxAttempts);
      const worker = this.#app.startWorker(this.declaration, SUBSCRIPTION, { ...UNLIMITED, ...options }, router);
      this.#running = { router, worker };
    }
    const { router, worker } = this.#running;
    if (router.has(task.name))
      throw new TypeError(`the task ${task.name} of the queue ${this.name} already has a handler`);
    router.add(task.name, { codec: task.codec, handler: handler as Handler<unknown> }, task.limits);
    return worker;
  }
}

export class Task<T> extends SendingTask<T> {
  readonly #queue: Queue;

  /** @internal */
  constructor(queue: Queue, name: string, settings: TaskSettings<T>) {
    super(queue, name, settings);
    this.#queue = queue;
  }

  /** Runs `handler` for each job of this task. Returns the worker of the queue, which all its tasks share. */
  work(handler: Handler<T>): Worker {
    checkHandler(handler);
    return this.#queue.serve(this, handler);
  }
}

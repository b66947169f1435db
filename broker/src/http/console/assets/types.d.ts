// The types of the console's pages, and their names for the HTTP API's responses.

import type * as Api from "../responses.js";
import type { Child } from "./lib/dom.js";

export type {
  Attempt,
  Backoff,
  Caller,
  Cluster,
  DeadLetter,
  EarlierOutcome,
  Explanation,
  FinishedMessage,
  FoundMessage,
  FoundPage,
  Int,
  Job,
  Key,
  ListedMessage as Listed,
  Member,
  Overview,
  Part,
  PartCounts as Parts,
  Problem,
  RunningJob,
  RunningPage,
  SavedValueSummary as SavedValue,
  ScheduleInfo as Schedule,
  Stats,
  StatsPoint,
  SubscriptionInfo as Subscription,
  SubscriptionActivity as Activity,
  SubscriptionConfig as Policy,
  SubscriptionRow as Row,
  SubscriptionRules as Rules,
  TaskPage,
  TaskStatus as Task,
  TaskStatusProblem as TaskProblem,
  TokenInfo as Token,
  TopicDetails as Topic,
  TopicOverview,
  WorkerPage,
  WorkerStatus as Worker,
} from "../responses.js";

export type Tone = "good" | "info" | "warn" | "bad";

export interface Visit {
  query: Record<string, string>;
  signal: AbortSignal;
  isPoll: boolean;
  /**
   * Loads a value that may be costly, and keeps it current as `lib/freshness.js` describes. The load has a signal of
   * its own, because it can outlast this drawing. It can call `showPart` with a value that it is still filling.
   * A value with a `subject` outlasts a change of the page's parameters, for as long as its subject stays the same.
   */
  latest: <T>(
    name: string,
    load: (signal: AbortSignal, showPart: (value: T) => void) => Promise<T>,
    subject?: string,
  ) => Promise<T>;
  /** Keeps a value that the broker cannot outdate, such as the ticked rows. An action on its page or another search ends it. */
  remember: <T>(name: string, create: () => T) => T;
}

export interface View {
  title: string;
  content: Child;
  /** The entry of the navigation that it belongs to, if its address does not show that. */
  section?: "tasks";
}

/** The content of a message, or the part of it that a form or a key has. */
export type Content = Partial<Api.Content>;

/** The fields that all forms of a stored message have. */
export type Stored = Content & Pick<Api.ListedMessage, "offset" | "published_at"> & { id?: string | null };

/** A group of dead letters, whose count the console adds up. */
export type DeadGroup = Api.DeadLetterGroup & { count: number };

/** The conditions that select messages or dead letters, as they are in a URL or a form. */
export type Conditions = Omit<Api.Conditions, "state" | "reason" | "code"> & {
  state?: string;
  reason?: string;
  code?: bigint | number;
  failing_for?: string;
  since?: string;
  until?: string;
};

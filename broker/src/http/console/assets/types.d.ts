// The types of the console's pages, and the parts of the HTTP API's responses that they use. See openapi.json.

import type { Child } from "./lib/dom.js";

/** A 64-bit number. It is a string of digits if it exceeds 2^53. */
export type Int = number | string;
export type Tone = "good" | "info" | "warn" | "bad";

export interface Visit {
  query: Record<string, string>;
  signal: AbortSignal;
  /** Loads a value once. Polling reuses it; navigation and actions discard it. */
  once: <T>(name: string, load: () => Promise<T>) => Promise<T>;
}

export interface View {
  title: string;
  content: Child;
}

export interface Caller {
  token: string | null;
  allow: string[];
  expires_at: string | null;
  cluster: boolean;
}

export interface Topic {
  name: string;
  first_offset: Int;
  next_offset: Int;
  bytes: Int;
  delayed: Int;
  subscriptions: number;
  dead_letters: Int | null;
  created_at: string;
  config: { retention_ms: Int; max_bytes: Int | null; max_messages: Int | null; on_limit: string; ttl_ms: Int | null };
  rules?: { description: string | null; idempotency_window_ms: Int | null; unique_max_ms: Int | null };
}

export interface Backoff {
  exponential?: { initial_ms: number; multiplier_milli: number; max_ms: number };
  fixed?: { wait_ms: number };
  list?: { waits_ms: number[] };
}

export interface Policy {
  lease_ms: number;
  processing_timeout_ms: number;
  hold_max_ms: number;
  backoff: Backoff;
  jitter: "equal" | "full" | "none";
  max_attempts: number;
  max_deliveries: number;
  max_age_ms: Int | null;
  max_in_flight: number;
}

export interface Rules {
  description: string | null;
  drop_expired: boolean | null;
  rate_per_hour?: number | null;
  rate_burst?: number | null;
  breaker_after?: number | null;
  breaker_codes?: number[] | null;
  breaker_probe_ms?: number | null;
  breaker_max_ms?: number | null;
  max_retrying?: number | null;
  order_by_key?: boolean | null;
  block_key_on_dead?: boolean | null;
  fair?: boolean | null;
  max_in_flight_per_key?: number | null;
  priorities?: boolean | null;
  filter?: string[] | null;
}

export interface Lanes {
  unsorted: Int;
  keys: Int | null;
  priorities: Int[] | null;
  filtered: Int;
  unmatched: Int;
}

export type Cause = "acked" | "dead_lettered" | "cancelled" | "filtered" | "expired" | "dropped" | "purged" | "skipped";
export type Ledger = Record<"entered" | "unfinished" | Cause, Int> & { since: string };

export interface Key extends Content {
  key_unknown: boolean;
  backlog: Int;
  in_flight: number;
  holder: Int | null;
  holder_due: string | null;
  holder_failures: number;
  dead_letters: Int;
  blocked: boolean;
}

export interface Subscription {
  topic: string;
  name: string;
  mode: "queue" | "stream";
  paused: boolean;
  floor: Int;
  backlog: Int;
  ready: Int;
  in_flight: Int;
  scheduled: Int;
  dead: Int;
  consumers: number;
  oldest_ready_ms: number | null;
  next_due: string | null;
  stalled: string | null;
  dead_letter: string;
  config: Policy;
}

export type Problem = "breaker_open" | "new_dead_letters" | "no_consumers" | "paused" | "stalled" | "dead_letters";
export type Counters = Record<"delivered" | "acked" | "failed" | "dead", Int>;

export interface Row extends Subscription {
  problems: Problem[];
  counters: Counters;
  last_dead_at: string | null;
  last_take_at: string | null;
  breaker?: {
    state: string;
    opened_at: string | null;
    next_probe_at: string | null;
    in_flight_limit: number | null;
    open_keys: number | null;
  };
}

export interface Activity extends Row {
  lanes?: Lanes;
  ledger: Ledger | null;
  now: string;
  sessions: { name: string; opened_at: string; in_flight: Int; connected: boolean }[];
}

export interface Overview {
  version: string;
  store_id: string;
  ready: boolean;
  remarks: string[];
  now: string;
  uptime_ms: number;
  connections: number;
  log: { bytes: Int; segments: number };
  memory: { used: number; budget: number };
  disk: { free: number; total: number };
  totals: Record<
    "topics" | "subscriptions" | "published" | "backlog" | "ready" | "in_flight" | "scheduled" | "dead",
    Int
  > & {
    oldest_ready_ms: number | null;
    counters: Counters;
  };
  attention: Row[];
  attention_total: number;
  subscriptions: Row[];
  matches: number;
}

export interface TopicOverview {
  matches: number;
  topics: (Topic & { backlog: Int; dead: Int })[];
}

export interface Content {
  key?: string | null;
  key_base64?: string;
  payload?: string | null;
  payload_base64?: string;
  headers?: Record<string, string> | null;
  header_list?: { name: string; value?: string; value_base64?: string }[];
}

export interface Stored extends Content {
  offset: Int;
  published_at: string | null;
}

export interface Schedule {
  name: string;
  topic: string;
  cron: string | null;
  time_zone: string | null;
  every_ms: number | null;
  missed: "latest" | "skip";
  overlap: "allow" | "skip";
  paused: boolean;
  blocked: string | null;
  created_at: string;
  next_at: string | null;
  upcoming: string[];
  last_slot: string | null;
  last_offset: Int | null;
  fired: Int;
  dropped: { missed: Int; overlap: Int; paused: Int };
  warnings: string[];
  message?: Content & { priority: number | null };
}

export interface Listed extends Stored {
  state: "delayed" | "retrying" | "ready" | "leased";
  due: string | null;
  failures: number;
  code: number | null;
  error: string;
}

export interface Attempt {
  at: string;
  duration_ms: number;
  consumer: string;
  outcome: string;
  code: number;
  error: string;
}

export interface Explanation {
  state: "ready" | "leased" | "scheduled" | "acked" | "dead" | "gone";
  finished_as: Cause[];
  failures: number;
  max_attempts: number;
  deliveries: number;
  redrives: number;
  due: string | null;
  consumer: string | null;
  dead_reason: string | null;
  dead_letter: Int | null;
  history: Attempt[];
  reasons: { code: string; text: string; command: string | null }[];
}

export interface DeadLetter extends Stored {
  source_offset: Int;
  attempts: number;
  deliveries: number;
  redrives: number;
  reason: string;
  error: string;
  error_code: number;
  consumer: string;
  dead_at: string;
  history: Attempt[];
}

export interface DeadGroup {
  reason: string;
  code: number | null;
  error: string | null;
  count: number;
  first_offset: Int;
  last_dead_at: string;
}

/** The conditions that select messages or dead letters. */
export type Conditions = {
  state?: string;
  reason?: string;
  code?: bigint | number;
  error?: string;
  error_contains?: string;
  filter?: string[];
  search?: string;
};

export interface Job {
  job: Int;
  topic: string;
  subscription: string | null;
  action: string;
  state: "running" | "finished" | "cancelled";
  selection: Conditions;
  rate_per_s: number | null;
  changed: Int;
  skipped: Int;
  percent: number;
}

export interface Member {
  id: string;
  address: string;
  peer_address: string;
  role: "leader" | "follower" | "learner";
  lag: Int;
  silent_ms: number | null;
  version: string;
}

export interface Cluster {
  id: string;
  term: Int;
  level: number;
  members: Member[];
}

export interface Token {
  name: string;
  allow: string[];
  created_at: string;
  expires_at: string | null;
  expired: boolean;
  publish_rate_per_s: number | null;
}

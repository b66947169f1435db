// The bodies of `POST /v1/take` and `POST /v1/settle`.

import type { ErrorJson } from "../connection.js";
import type { Settlement, TakenJson } from "../worker/protocol.js";
import type { SettlementResult } from "../worker/settle.js";

export interface Address {
  topic: string;
  subscription: string;
}

export type Action = Settlement | { outcome: "extend"; lease_ms?: number; progress?: unknown };

export type SettlementItem = Address & { receipt: string } & Action;

export interface Want extends Address {
  count: number;
  running: number;
  except_tasks?: string[] | undefined;
}

export interface TakeRequest {
  worker: string;
  sequence: number;
  received: number;
  count: number;
  suspects: number;
  wait_ms: number;
  subscriptions: Want[];
  settlements: SettlementItem[];
}

export interface Taken extends Address, TakenJson {
  status?: number | undefined;
  error?: ErrorJson;
}

export interface TakeResponse {
  subscriptions: Taken[];
  results: SettlementResult[];
  /** Some queue of tasks does not know the worker. */
  unregistered?: boolean;
  /** The whole response as it has arrived. */
  text: string;
}

export function keyOf({ topic, subscription }: Address): string {
  return `${topic}/${subscription}`;
}

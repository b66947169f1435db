// The calls with which a queue and a task list, count, cancel and remove their jobs and their run-time schedules.

import { subscriptionPath } from "./declare.js";
import { change } from "./homes.js";
import { cancelJobs, type UnfinishedState } from "./job-cancellation.js";
import { countByTask, countJobs, type TaskCounts } from "./job-counts.js";
import { homesOf, isMissingQueue, listJobs, type Place } from "./job-list.js";
import type { JobRecord } from "./job-record.js";
import { type FinishedState, removeJobs } from "./job-removal.js";
import { checkConditions, checkSelection, type JobSelection, select, type TaskSelection } from "./job-selection.js";
import {
  getSchedule,
  listSchedules,
  removeSchedule,
  type ScheduleRecord,
  switchSchedule,
} from "./run-time-schedules.js";

export interface ListOptions extends JobSelection {
  /** The number of jobs to leave out at the start. They are still read. */
  skip?: number | undefined;
}

export interface CancelOptions {
  /** One state or several. An empty list selects nothing. Default: all but `running`. */
  state?: UnfinishedState | readonly UnfinishedState[];
  limit?: number | undefined;
}

export interface RemoveOptions {
  /** One state or several. An empty list selects nothing. */
  state: FinishedState | readonly FinishedState[];
  finishedBefore?: Date;
  limit?: number | undefined;
}

/** These calls cover every home of the queue. Reading needs the scope `read`, and a change needs `admin`. */
export abstract class ManagedJobs<T, Further = unknown> {
  /** @internal */
  abstract get place(): Place<T>;

  /**
   * Lists jobs, newest first. With `state`, it lists each state in turn: unfinished and dead jobs oldest first, and the
   * others newest first. It fetches pages as you read.
   */
  jobs(selection?: ListOptions & Further): AsyncGenerator<JobRecord<T>, void> {
    return listJobs(this.place, select("jobs", selection ?? {}, ["state", "skip", "limit"], this.place.task));
  }

  /** Counts the jobs that `jobs` would list. It stops at `limit`, which saves time in a long history. */
  async countJobs(selection?: JobSelection & Further): Promise<number> {
    return countJobs(this.place, select("countJobs", selection ?? {}, ["state", "limit"], this.place.task));
  }

  /** Cancels the waiting jobs that `jobs` would list, and resolves with their number. `state` can add running ones. */
  async cancelJobs(selection?: CancelOptions & Further): Promise<number> {
    const given = selection === undefined ? {} : selection;
    const selected = select("cancelJobs", given, ["state", "limit"], this.place.task);
    checkConditions("cancelJobs", given);
    return cancelJobs(this.place, selected);
  }

  /** Removes finished jobs for good, and resolves with their number. */
  async removeJobs(selection: RemoveOptions & Further): Promise<number> {
    const selected = select("removeJobs", selection, ["state", "finishedBefore", "limit"], this.place.task);
    checkConditions("removeJobs", selection);
    return removeJobs(this.place, selected, selection.finishedBefore);
  }

  /** Lists the schedules from `setSchedule` by name. The declared ones are not among them. */
  schedules(...none: never[]): AsyncGenerator<ScheduleRecord<T>, void> {
    refuseArguments("schedules", none);
    return listSchedules(this.place);
  }

  /** Resolves with a schedule from `setSchedule`, if it exists. */
  getSchedule(name: string): Promise<ScheduleRecord<T> | undefined> {
    return getSchedule(this.place, name);
  }

  /** Drops the occurrences of a schedule from `setSchedule`. Resolves with false if there is none. */
  pauseSchedule(name: string): Promise<boolean> {
    return switchSchedule(this.place, name, { paused: true });
  }

  /** Lets it go on with its next occurrence. Resolves with false if there is none. */
  resumeSchedule(name: string): Promise<boolean> {
    return switchSchedule(this.place, name, { paused: false });
  }

  /** Removes a schedule from `setSchedule`, and resolves with false if there was none. The jobs that it has sent stay. */
  removeSchedule(name: string): Promise<boolean> {
    return removeSchedule(this.place, name);
  }
}

/** The calls that concern a whole queue. They refuse an argument, which could only be meant to narrow them. */
export abstract class ManagedQueue extends ManagedJobs<unknown, TaskSelection> {
  /** Resolves with the unfinished and dead jobs of each task that has any. Jobs without a task are under `""`. */
  async countsByTask(...none: never[]): Promise<Map<string, TaskCounts>> {
    refuseArguments("countsByTask", none);
    return countByTask(this.place);
  }

  /** Keeps all jobs from starting on any worker, until `resume`. Running jobs go on, and sends are accepted. */
  pause(...none: never[]): Promise<void> {
    return this.#control("pause", none);
  }

  /** Ends the queue's pause. That of a task stays. */
  resume(...none: never[]): Promise<void> {
    return this.#control("resume", none);
  }

  /** Resolves with true if the queue is paused on all its homes. */
  async isPaused(): Promise<boolean> {
    const { client, queue, subscription } = this.place;
    if (client.recording) return client.recording.isPaused(queue);
    const path = subscriptionPath(queue, subscription);
    try {
      const states = homesOf(this.place).map((home) => home.request<{ paused: boolean }>("GET", path));
      return (await Promise.all(states)).every(({ paused }) => paused);
    } catch (error) {
      if (isMissingQueue(error)) return false;
      throw error;
    }
  }

  async #control(action: "pause" | "resume", given: unknown[]): Promise<void> {
    refuseArguments(`a queue's ${action}`, given);
    checkConditions(`a queue's ${action}`, given[0] ?? {});
    const { client, queue, subscription, create } = this.place;
    if (client.recording) {
      client.recording.control({ topic: queue, paused: action === "pause" });
      return;
    }
    const path = subscriptionPath(queue, subscription);
    await change(homesOf(this.place), async (home) => {
      // The read also finds a member that responds. The change is sent once, as a late copy could undo the next.
      await home.connection.json("GET", path, undefined, { expects: "paused" }).catch((error: unknown) => {
        if (!isMissingQueue(error)) throw error;
        // No worker has run yet, and the first must already find the pause.
        return create(home);
      });
      await home.connection.change("POST", `${path}/${action}`, {}, { expects: "done" });
    });
  }
}

function refuseArguments(call: string, [first = {}]: unknown[]): void {
  checkSelection(call, first, []);
}

// Maps the path in the URL's fragment to a page.

import { ApiError } from "./lib/api.js";
import { clusterPage } from "./pages/cluster.js";
import { deadLettersPage } from "./pages/dead-letters.js";
import { deadOverviewPage } from "./pages/dead-overview.js";
import { findPage } from "./pages/find.js";
import { finishedPage } from "./pages/finished.js";
import { jobsPage } from "./pages/jobs.js";
import { keysPage } from "./pages/keys.js";
import { deadLetterPage, jobPage, messageByIdPage, messagePage } from "./pages/message.js";
import { messagesPage } from "./pages/messages.js";
import { overviewPage } from "./pages/overview.js";
import { schedulePage, schedulesPage } from "./pages/schedules.js";
import { storedMessagePage } from "./pages/stored-message.js";
import { subscriptionPage } from "./pages/subscription.js";
import { taskPage } from "./pages/task.js";
import { tasksPage } from "./pages/tasks.js";
import { tokensPage } from "./pages/tokens.js";
import { topicPage } from "./pages/topic.js";
import { topicsPage } from "./pages/topics.js";
import { runningPage, workersPage } from "./pages/workers.js";

/** @import { View, Visit } from "./types.js" */

/** @type {Record<string, (visit: Visit, ...names: string[]) => Promise<View>>} Each `*` is passed to the page. */
const PAGES = {
  "": overviewPage,
  overview: overviewPage,
  tasks: tasksPage,
  "tasks/*/*": taskPage,
  "tasks/*/*/*": taskPage,
  running: runningPage,
  workers: workersPage,
  find: findPage,
  topics: topicsPage,
  "topics/*": topicPage,
  "topics/*/*": subscriptionPage,
  "topics/*/*/messages": messagesPage,
  "topics/*/*/messages/*": messagePage,
  "topics/*/*/id/*": messageByIdPage,
  "topics/*/*/finished": finishedPage,
  "topics/*/*/keys": keysPage,
  "topics/*/*/dead": deadLettersPage,
  "topics/*/*/dead/*": deadLetterPage,
  "topics/*/offset/*": storedMessagePage,
  "topics/*/job/*": jobPage,
  dead: deadOverviewPage,
  jobs: jobsPage,
  schedules: schedulesPage,
  "schedules/*": schedulePage,
  cluster: clusterPage,
  tokens: tokensPage,
};

/** @type {(path: string, visit: Visit) => Promise<View>} */
export function route(path, visit) {
  for (const [pattern, page] of Object.entries(PAGES)) {
    const found = new RegExp(`^${pattern.replaceAll("*", "([^/]+)")}$`).exec(path);
    if (found) return page(visit, ...found.slice(1).map(decodeURIComponent));
  }
  throw new ApiError(404, "the console has no such page");
}

// Runs tasks with Millpond's TypeScript worker, or sends them one per request. The role `topics` sends to a topic per kind.
import { Millpond } from "millpond";

import { concurrency, countJob, kinds, role, sendSingly, serverUrl } from "./workload.js";

const { TOKEN: token, CA_FILE: ca } = process.env;
const options = { api: serverUrl, ...(token && ca ? { token, ca } : {}) };

if (role === "work") {
  const app = new Millpond({ ...options, concurrency });
  for (const kind of kinds) app.task(kind).work(countJob);
} else {
  await sendSingly(async () => {
    const app = new Millpond(options);
    await app.request("GET", "/v1/whoami");
    if (role === "topics") return (kind, data) => app.topic(kind).send(data);
    const tasks = new Map(kinds.map((kind) => [kind, app.task(kind)]));
    return async (kind, data) => tasks.get(kind)?.send(data);
  });
}

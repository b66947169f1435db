// Runs long videos and short mails with Millpond's TypeScript worker, or sends the kind that its argument names.
import { Millpond } from "millpond";

import { leaseMs, recoveryHandlers, role, serverUrl, trickle } from "./workload.js";

const app = new Millpond({ api: serverUrl });

if (role === "work") {
  for (const [kind, handler] of Object.entries(recoveryHandlers))
    app.topic(kind).work("run", { lease: leaseMs }, handler);
} else {
  await trickle((data) => app.topic(role).send(data));
  await app.close();
}

// The type check of this directory tests that a handler has the type that really arrives.
import { Millpond, type Task, type Topic } from "millpond";
import { z } from "zod";

interface Visit {
  id: number;
  at: Date;
  earlier?: Date[];
}

const app = new Millpond();
const visit: Visit = { id: 1, at: new Date() };
const unchecked = [app.task<Visit>("a"), app.queue("q").task<Visit>("b", { maxAttempts: 2 })] as const;
for (const task of unchecked) {
  await task.send(visit);
  task.work(({ data }) => new Date(data.at.trim()).getTime() + data.id + (data.earlier?.[0]?.length ?? 0));
  // @ts-expect-error
  task.work(({ data }) => data.at.getTime());
}
// @ts-expect-error
app.topic<Visit>("visits").work("count", ({ data }) => data.at.getTime());

const schema = z.object({ at: z.coerce.date() });
app.task("c", { schema }).work(({ data }) => data.at.getTime());
app.topic("checked", schema).work("count", ({ data }) => data.at.getTime());
app.task("d", { schema: (json) => schema.parse(json) }).work(({ data }) => data.at.getTime());

interface Plain {
  id: number;
  tags?: readonly string[];
}

export const task: Task<Plain> = app.task<Plain>("e");
export const topic: Topic<Plain> = app.topic<Plain>("plain");
export const untyped: Task<object> = app.task("f");

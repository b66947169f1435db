// Sends through each object of TypeORM and pg-promise, in a transaction that commits and in one that is rolled back.
// It prints the names of the objects that the library refuses.

import { Millpond } from "millpond";
import pgPromise from "pg-promise";
import { DataSource, EntitySchema } from "typeorm";

const url = process.argv[2] ?? "";
const orders = new Millpond().topic("orders");
const Order = new EntitySchema({ name: "order", columns: { id: { type: Number, primary: true } } });
const source = await new DataSource({ type: "postgres", url, entities: [Order] }).initialize();
const db = pgPromise()(url);

/** @type {Record<string, (work: (outbox: any) => Promise<void>) => Promise<void>>} */
const transactions = {
  manager: (work) => source.transaction(work),
  repository: (work) => source.transaction((manager) => work(manager.getRepository(Order))),
  "query runner": (work) => source.transaction((manager) => work(manager.queryRunner)),
  "pg-promise": (work) => db.tx(work),
  DataSource: (work) => source.transaction(() => work(source)),
  "its manager": (work) => source.transaction(() => work(source.manager)),
  "its repository": (work) => source.transaction(() => work(source.getRepository(Order))),
  "pg-promise's database": (work) => db.tx(() => work(db)),
  "its pool": (work) => db.tx(() => work(db.$pool)),
};

/** @type {string[]} */
const refused = [];
for (const [name, transact] of Object.entries(transactions)) {
  const rolledBack = transact(async (outbox) => {
    await orders.send("rolled back", { outbox });
    throw new Error("the payment has failed");
  });
  const error = await rolledBack.catch((thrown) => thrown);
  if (/is a pool/.test(error.message)) refused.push(name);
  else await transact((outbox) => orders.send(name, { outbox }));
}

/** @type {(db: pgPromise.IDatabase<object>, t: pgPromise.ITask<object>, manager: DataSource["manager"]) => unknown} */
export const checkTypes = (db, t, manager) => [
  orders.send(1, { outbox: t }),
  orders.send(1, { outbox: manager }),
  // @ts-expect-error It is a pool.
  orders.send(1, { outbox: db }),
];

await Promise.all([source.destroy(), db.$pool.end()]);
console.log(JSON.stringify(refused));

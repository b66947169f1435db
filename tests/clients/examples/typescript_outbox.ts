import { Millpond } from "millpond";
import pg from "pg";

const orders = new Millpond().topic<{ id: number; cents: number }>("orders");
const pool = new pg.Pool({ connectionString: process.env.DATABASE_URL });

const client = await pool.connect();
try {
  await client.query("BEGIN");
  await client.query("INSERT INTO orders (id, cents) VALUES ($1, $2)", [6, 250]);
  await orders.send({ id: 6, cents: 250 }, { key: "customer-7", outbox: client });
  await client.query("COMMIT");
} catch (error) {
  await client.query("ROLLBACK");
  throw error;
} finally {
  client.release();
}
await pool.end();

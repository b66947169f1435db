// Makes each real client meet each failure, and prints what `isUnreachable` makes of the errors.
// The argument has the address of each failure, servers that work, Redis servers in several states, and refused logins.

import { execFile, execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { createRequire } from "node:module";
import { inspect, promisify } from "node:util";

import axios from "axios";
import { Cluster, Redis } from "ioredis";
import { isUnreachable } from "millpond";
import pg from "pg";

const nodemailer = createRequire(import.meta.url)("nodemailer");
const { failures = {}, working, caches, logins = {} } = JSON.parse(process.argv[2] ?? "");
const ONCE = { maxRetriesPerRequest: 1 };

/** @param {pg.ClientConfig} config @param {string} text @param {unknown[]} values */
async function query(config, text = "SELECT 1", values = []) {
  const client = new pg.Client(config).on("error", () => {});
  await client.connect();
  await client.query(text, values).finally(() => client.end());
}

/** @param {Redis | Cluster} client */
async function count(client) {
  client.on("error", () => {});
  await client.get("visits").finally(() => client.disconnect());
}

/** @type {Record<string, (host: string, port: number, ms: number) => Promise<unknown>>} */
const clients = {
  fetch: async (host, port, ms) => (await fetch(`http://${host}:${port}`, { signal: AbortSignal.timeout(ms) })).text(),
  fetch_tls: (host, port, ms) => fetch(`https://${host}:${port}`, { signal: AbortSignal.timeout(ms) }),
  axios: (host, port, timeout) => axios.get(`http://${host}:${port}`, { timeout }),
  axios_signal: (host, port, ms) => axios.get(`http://${host}:${port}`, { signal: AbortSignal.timeout(ms) }),
  pg: (host, port, ms) => query({ host, port, user: "app", connectionTimeoutMillis: ms }),
  pg_pool: (host, port, ms) => new pg.Pool({ host, port, user: "app", connectionTimeoutMillis: ms }).query("SELECT 1"),
  ioredis: (host, port, ms) => count(new Redis({ host, port, connectTimeout: ms, ...ONCE })),
  ioredis_once: (host, port, ms) => count(new Redis({ host, port, connectTimeout: ms, retryStrategy: () => null })),
  nodemailer: (host, port, ms) => nodemailer.createTransport({ host, port, connectionTimeout: ms }).verify(),
};

const wrongPassword = (/** @type {string} */ url) => query({ connectionString: url.replace(/:[^:]+@/, ":wrong@") });
/** @type {[string, () => Promise<unknown>][]} */
const calls = [];

if (working) {
  const { database, pooler, web, cuts } = working;
  const sql = (/** @type {string} */ text, /** @type {unknown[]} */ values = []) =>
    query({ connectionString: database }, text, values);
  const soon = () => AbortSignal.timeout(10);
  for (const path of cuts) {
    calls.push([`${path}: fetch`, async () => (await fetch(web + path)).text()]);
    calls.push([`${path}: axios`, () => axios.get(web + path)]);
  }
  calls.push(
    ["cut: pg", () => sql("SELECT pg_terminate_backend(pg_backend_pid())")],
    ["Unix socket: axios", () => axios.get("http://shop", { socketPath: "/missing" })],
    ["Unix socket: pg", () => query({ host: "/missing", user: "app" })],
    ["Unix socket: ioredis", () => count(new Redis({ path: "/missing", maxRetriesPerRequest: 1 }))],
    ["fault: constraint", () => sql("CREATE TEMP TABLE t (n int NOT NULL); INSERT INTO t VALUES (NULL)")],
    ["fault: syntax", () => sql("SELEC connection")],
    ["fault: parameters", () => sql("SELECT $1::int, $2::int", [1])],
    ["fault: password", () => wrongPassword(database)],
    ["fault: pooler's password", () => wrongPassword(pooler)],
    ["fault: 404", () => axios.get(web)],
    ["fault: URL", () => fetch("nonsense://host")],
    ["fault: cancelled", () => axios.get(`${web}/slow`, { signal: AbortSignal.abort() })],
    ["fault: child's timeout", async () => execFileSync("sleep", ["60"], { timeout: 10 })],
    ["fault: child's signal", () => promisify(execFile)("sleep", ["60"], { signal: soon() })],
    ["fault: spawned child's signal", () => once(spawn("sleep", ["60"], { signal: soon() }), "exit")],
    ["fault: child's input", async () => execFileSync("true", { input: Buffer.alloc(1 << 20) })],
    ["fault: child's pipe", () => once(spawn("sleep", ["0.1"]).stdin.end(Buffer.alloc(1 << 20)), "finish")],
  );
}

if (caches) {
  const host = "127.0.0.1";
  const single = (/** @type {number} */ port, options = {}) => count(new Redis({ host, port, ...options }));
  const sentinel = (/** @type {number} */ port) =>
    count(new Redis({ sentinels: [{ host, port }], name: "shop", sentinelRetryStrategy: () => null, ...ONCE }));
  const cluster = (/** @type {number} */ port, options = {}) =>
    count(new Cluster([{ host, port }], { clusterRetryStrategy: () => null, ...options }));
  const unchecked = { enableReadyCheck: false, maxRedirections: 1 };
  calls.push(
    ["full", () => single(caches.full, ONCE)],
    ["node of a cluster", () => single(caches.cluster)],
    ["replica", () => single(caches.replica, { enableReadyCheck: false })],
    ["command timeout", () => single(caches.closed, { commandTimeout: 10 })],
    ["no master", () => sentinel(caches.sentinel)],
    ["no sentinel", () => sentinel(caches.closed)],
    ["no node", () => cluster(caches.closed)],
    ["no node at first", () => new Cluster([caches.closed], { lazyConnect: true }).on("error", () => {}).connect()],
    ["cluster is not ready", () => cluster(caches.cluster)],
    ["cluster is down", () => cluster(caches.cluster, unchecked)],
    ["fault: no password", () => single(caches.locked)],
    ["fault: wrong password", () => single(caches.locked, { password: "wrong" })],
    ["fault: sentinel's password", () => sentinel(caches.locked)],
    ["fault: command", () => new Redis(caches.working).call("CLUSTERDOWN")],
  );
}

for (const [name, connectionString] of Object.entries(logins)) {
  calls.push([name.startsWith("outage") ? name : `fault: ${name}`, () => query({ connectionString })]);
}
for (const [failure, [host, port, seconds]] of Object.entries(failures)) {
  for (const [name, call] of Object.entries(clients)) {
    calls.push([`${failure}: ${name}`, () => call(host, port, seconds * 1_000)]);
  }
}

const outcomes = calls.map(async ([name, call]) => {
  const error = await call().then(
    () => Promise.reject(new Error(`${name} has succeeded`)),
    (/** @type {unknown} */ thrown) => thrown,
  );
  return [name, isUnreachable(new Error("wrapped", { cause: error })), inspect(error, { depth: 0 }).slice(0, 300)];
});
process.stdout.write(JSON.stringify(await Promise.all(outcomes)), () => process.exit());

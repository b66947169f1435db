// The library's HTTP client: its parser against that of `node:http`, its limits, and its reuse of sockets.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { subscribe, unsubscribe } from "node:diagnostics_channel";
import { once } from "node:events";
import http, { request } from "node:http";
import { createServer, Socket } from "node:net";
import { Duplex } from "node:stream";
import { test } from "node:test";
import { scheduler } from "node:timers/promises";
import * as tls from "node:tls";

import { Millpond } from "millpond";

import { BODY_BYTES_MAX, HEAD_BYTES_MAX, ResponseParser } from "../../node_modules/millpond/dist/cjs/http/parser.js";
import { KeptSocket } from "../../node_modules/millpond/dist/cjs/http/socket.js";
import { until } from "./support.js";

/** @import { TestContext } from "node:test" */

const RUNS = Number(process.env.SDK_WIRE_RUNS ?? 1500);
const OK = "HTTP/1.1 200 OK\r\n";
const CHUNKED = `${OK}transfer-encoding: chunked\r\n\r\n`;
const SEVEN = `${OK}content-length: 1\r\n\r\n7`;
const HEADERS = [
  ...["Content-Type: application/json", "content-type:\ttext/html \t", "Content-Type:", "Millpond-Slow-Member: 1"],
  ...['Link: </a?from=1>; rel="next"', "LINK:<b>\xa0", "X-Content-Length: 3", "X-Note: content-length: 4 \xe9"],
  ...["Connection: keep-alive", "Connection: close", "Keep-Alive: timeout=5"],
];
const DAMAGE = [
  ...'\r\n\0\t :;,="-+0159afx\x7f\xff',
  "",
  "\r\n",
  "Content-Length: 2\r\n",
  "Transfer-Encoding: chunked\r\n",
];

let state = Number(process.env.SDK_WIRE_SEED ?? 1);
/** @type {(end: number) => number} */
const below = (end) => Math.floor(((state = (Math.imul(state, 1664525) + 1013904223) >>> 0) / 2 ** 32) * end);
/** @type {<T>(items: T[]) => T} */
const pick = (items) => items[below(items.length)];
/** @type {(items: string[], end: number) => string[]} */
const some = (items, end) => Array.from({ length: below(end) }, () => pick(items));

/** @param {string} text */
function split(text) {
  const [pieces, longest] = [/** @type {string[]} */ ([]), pick([1, 7, 40, 10_000])];
  for (let at = 0; at < text.length;) pieces.push(text.slice(at, (at += 1 + below(longest))));
  return pieces;
}

/** Returns a valid response, with one character for each byte. */
function generate() {
  const [status, headers] = [
    pick(["200 OK", "200", "404 Not Found", "503 ", "204 None", "304 Same"]),
    some(HEADERS, 5),
  ];
  const framing = /^[23]04/.test(status) ? "empty" : pick(["sized", "chunked", "closed"]);
  const text = framing === "empty" ? "" : some(["{}", "é", "😀", "\r\n", "0\r\n\r\n", OK], 8).join("");
  let body = Buffer.from(text).toString("latin1");
  if (framing === "sized") headers.splice(below(5), 0, `Content-Length: ${pick(["", "00"])}${body.length}`);
  if (framing === "chunked") {
    headers.splice(below(5), 0, `Transfer-Encoding: ${pick(["chunked", "Chunked"])}`);
    const chunks = split(body).map((one) => `${one.length.toString(16)}${pick(["", ";a", ';a="b c"'])}\r\n${one}\r\n`);
    body = `${chunks.join("")}0\r\n${some(["Link: late\r\n", "Sum: 1\r\n"], 3).join("")}\r\n`;
  }
  const interim = some(["HTTP/1.1 100 Continue\r\n\r\n", "HTTP/1.1 103 Hints\r\nLink: <early>\r\n\r\n"], 2).join("");
  return [`${interim}HTTP/1.${pick([1, 1, 0])} ${status}`, ...headers, "", body].join("\r\n");
}

/** @param {string[]} pieces */
function parse(pieces) {
  const parser = new ResponseParser();
  for (const piece of pieces) {
    const bytes = Buffer.from(piece, "latin1");
    const response = parser.push(bytes);
    // A socket reads into the same buffer again.
    bytes.fill(0);
    if (response) return response;
  }
  return parser.end();
}

/** @param {string[]} pieces */
function parseOrRefuse(pieces) {
  try {
    return parse(pieces);
  } catch (error) {
    assert.match(String(error), /^Error: the response has/);
    return undefined;
  }
}

/** Resolves with undefined if Node finds no complete response. @param {string} text */
function parseWithNode(text) {
  const socket = new Duplex({ read() {}, write: (_chunk, _encoding, done) => done() });
  /** @type {() => unknown} */
  let result = () => undefined;
  const sent = request({ createConnection: () => socket }, (response) => {
    const [{ headers, statusCode: status }, chunks] = [response, /** @type {Buffer[]} */ ([])];
    const fields = { contentType: headers["content-type"], link: headers.link };
    const isMemberSlow = "millpond-slow-member" in headers;
    response.on("data", (chunk) => chunks.push(chunk)).on("error", () => {});
    result = () =>
      response.complete ? { status, text: String(Buffer.concat(chunks)), ...fields, isMemberSlow } : undefined;
  });
  sent.on("error", () => {}).end();
  socket.push(text, "latin1");
  socket.push(null);
  return new Promise((resolve) => sent.on("close", () => setImmediate(() => resolve(result()))));
}

test("a valid response is read as by node:http, however it is split", async () => {
  for (let run = 0; run < RUNS; run++) {
    const text = generate();
    assert.deepEqual(parse(split(text)) ?? "incomplete", await parseWithNode(text), JSON.stringify(text));
  }
});

test("a damaged response is refused, or read as by node:http", async () => {
  let accepted = 0;
  for (let run = 0; run < RUNS; run++) {
    let text = generate();
    for (let edits = 1 + below(2); edits > 0; edits--) {
      const at = below(3) ? below(text.length) : text.indexOf("\n", below(text.length)) + 1;
      text = text.slice(0, at) + (below(10) ? pick(DAMAGE) + text.slice(at + below(3)) : "");
    }
    const response = parseOrRefuse([text]);
    assert.deepEqual(parseOrRefuse(split(text)), response, JSON.stringify(text));
    // RFC 9112 allows a tab after any value, but Node misreads it after these.
    if (!response || /\n(transfer-encoding|content-length):.*\t *\r/i.test(text)) continue;
    assert.deepEqual(response, await parseWithNode(text), JSON.stringify(text));
    accepted++;
  }
  assert.ok(accepted > RUNS / 10 && accepted < RUNS / 2, `${accepted} were accepted`);
});

test("headers, interim responses, trailers and bodies have limits", () => {
  const endless = [
    [OK, "a"],
    [OK, "a: b\r\n"],
    ["", "HTTP/1.1 100\r\n\r\n"],
    [CHUNKED, "0"],
    [`${CHUNKED}0\r\n`, "a: b\r\n"],
  ];
  for (const [start, repeated] of endless) {
    assert.throws(() => parse([start, repeated.repeat(HEAD_BYTES_MAX + 1)]), /headers of more than 65536 bytes/);
  }
  assert.equal(parse([`${OK}link:${" ".repeat(HEAD_BYTES_MAX - 100)}\r\n\r\n7`])?.text, "7");
  assert.throws(() => parse([`${OK}content-length: ${BODY_BYTES_MAX + 1}\r\n\r\n`]), /a body of more than/);
  assert.throws(() => parse([`${CHUNKED}${"f".repeat(400)}\r\n`]), /a body of more than/);
  assert.throws(() => parse(["SSH-2.0\r\n"]), /no HTTP status line/);
});

/**
 * Starts a server that responds to the start of each request.
 * @param {TestContext} t
 * @param {(socket: Socket) => unknown} respond
 */
async function serve(t, respond) {
  /** @type {Socket[]} */
  const sockets = [];
  const server = createServer((socket) => {
    sockets.push(socket);
    socket.on("data", (bytes) => /^POST /.test(String(bytes)) && respond(socket)).on("error", () => {});
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close() && sockets.forEach((socket) => socket.destroy()));
  const address = `127.0.0.1:${Object(server.address()).port}`;
  return { sockets, address, app: new Millpond({ api: `http://${address}` }) };
}

test("a socket is used again only if its next bytes can be nothing but the next response", async (t) => {
  /** @type {[(socket: Socket) => unknown, number, string?][]} */
  const cases = [
    [(socket) => socket.write(SEVEN), 1],
    [(socket) => socket.write(`${CHUNKED}1\r\n7\r\n0\r\n\r\n`), 1],
    [(socket) => socket.end(`${OK}\r\n7`), 2],
    [(socket) => socket.write(SEVEN + OK), 2],
    [(socket) => socket.write(SEVEN.replace("1.1", "1.0")), 2],
    [(socket) => socket.write(SEVEN.replace("\n", "\nConnection: close\r\n")), 2],
    [(socket) => socket.write(SEVEN.replace("\n", "\nKeep-Alive: timeout=1\r\n")), 2],
    [(socket) => socket.pause().write(SEVEN), 2, "x".repeat(32 << 20)],
  ];
  for (const [respond, count, body] of cases) {
    const { app, sockets } = await serve(t, respond);
    const results = [await app.request("POST", "/", body), await app.request("POST", "/")];
    assert.deepEqual([results, sockets.length], [[7, 7], count], String(respond));
  }
});

test("an idle socket is dropped when its server closes it, speaks unasked, or is about to time out", async (t) => {
  /** @type {[number, (socket: Socket) => unknown][]} */
  const cases = [
    [75, (socket) => socket.end()],
    [75, (socket) => socket.write("HTTP/1.1 408\r\n\r\n")],
    [2, () => {}],
  ];
  for (const [seconds, disturb] of cases) {
    const response = SEVEN.replace("\n", `\nKeep-Alive: timeout=${seconds}\r\n`);
    const { app, sockets } = await serve(t, (socket) => socket.write(response));
    await app.request("POST", "/");
    disturb(sockets[0]);
    await once(sockets[0], "close", { signal: AbortSignal.timeout(40_000) });
    assert.equal(await app.request("POST", "/"), 7);
  }
});

/** Returns a connection with a request in flight, and what becomes of both. */
function busySocket() {
  const wire = Object.assign(new Socket(), { write: () => true });
  /** @type {string[]} */
  const events = [];
  let connect = () => {};
  const kept = new KeptSocket(
    {
      dial: (_, onReady) => ((connect = onReady), wire),
      onHandshakeEnd: () => {},
      onIdle: () => events.push("idle"),
      onClose: () => events.push("closed"),
    },
    60_000,
  );
  connect();
  kept.start("", {
    path: "/",
    request: { method: "GET", token: undefined, body: undefined, timeoutMs: 60_000, lane: "custom" },
    end: (outcome) => events.push("text" in outcome ? outcome.text : outcome.message),
  });
  return { kept, events, receive: (text = SEVEN) => wire.emit("data", Buffer.from(text)) };
}

test("responses wait for the end of the turn only beside other requests, and nothing loses them meanwhile", async () => {
  const all = [busySocket(), busySocket(), busySocket(), busySocket()];
  for (const { receive } of all) receive();
  assert.equal(all.flatMap(({ events }) => events).length, 0);
  all[1]?.kept.close(new Error("aborted"));
  all[2]?.kept.retire();
  all[3]?.receive("HTTP/1.1 408\r\n\r\n");
  await scheduler.yield();
  await scheduler.yield();
  assert.deepEqual(
    all.map(({ events }) => events.join()),
    ["idle,7", "closed,7", "closed,7", "closed,7"],
  );

  const lone = busySocket();
  lone.receive();
  assert.deepEqual(lone.events, ["idle", "7"]);
  for (const { kept } of [...all, lone]) kept.close();
});

test("few handshakes run at once, and closing the client fails the requests behind them", async (t) => {
  const { sockets, address } = await serve(t, () => {});
  const app = new Millpond({ api: `https://${address}` });
  const requests = Array.from({ length: 200 }, () =>
    assert.rejects(app.request("POST", "/"), { class: "handle_fatal" }),
  );
  await until(() => sockets.length >= 8);
  await app.close();
  await Promise.all(requests);
  assert.equal(sockets.length, 8);
});

test("a tool that patches node:http or listens to it sees the requests, for as long as it is active", async (t) => {
  const { app, sockets } = await serve(t, (socket) => socket.write(SEVEN));
  const ends = t.mock.method(http.OutgoingMessage.prototype, "end");
  const send = async () => assert.equal(await app.request("POST", "/"), 7);
  await send();
  const patch = t.mock.method(http, "request");
  await send();
  patch.mock.restore();
  const listener = t.mock.fn();
  subscribe("http.client.request.start", listener);
  await send();
  unsubscribe("http.client.request.start", listener);
  await send();
  assert.deepEqual([...[patch, listener, ends].map(({ mock }) => mock.callCount()), sockets.length], [1, 1, 2, 2]);
});

test("a TLS session is resumed, unless its server was refused", async (t) => {
  const command = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test -keyout - -addext";
  for (const address of ["127.0.0.1", "127.0.0.2"]) {
    const pem = String(
      execFileSync("openssl", `${command} subjectAltName=IP:${address}`.split(" "), { stdio: "pipe" }),
    );
    for (const maxVersion of /** @type {const} */ (["TLSv1.2", "TLSv1.3"])) {
      const server = tls.createServer({ key: pem, cert: pem, maxVersion }, (socket) =>
        socket.once("data", () => socket.end(`${OK}\r\n${socket.isSessionReused()}`)).on("error", () => {}),
      );
      await once(server.listen(0, "127.0.0.1"), "listening");
      t.after(() => server.close());
      const app = new Millpond({ api: `https://127.0.0.1:${Object(server.address()).port}`, ca: pem });
      for (const isResumed of [false, true, true]) {
        if (address === "127.0.0.1") assert.equal(await app.request("POST", "/"), isResumed);
        else await assert.rejects(app.request("POST", "/"), /does not match/);
      }
    }
  }
});

// Parses one HTTP/1.1 response (RFC 9112) from the bytes of a socket. It does no I/O.
//
// It refuses every response whose end is in doubt, because the rest would be taken for the response to the next request.

import { type HttpResponse, SLOW_MEMBER_HEADER } from "../transport.js";

/** The size of all heads and trailers of a response together, and of each line that starts a chunk. */
export const HEAD_BYTES_MAX = 64 << 10;
/** The longest string that Node can make. */
export const BODY_BYTES_MAX = (512 << 20) - 24;

const TEXT = String.raw`[\t -~\x80-\xff]*`;
const TOKEN = "[!#$%&'*+.^`|~\\w-]+";
const QUOTED = String.raw`"(?:[\t !#-[\]-~\x80-\xff]|\\[\t -~\x80-\xff])*"`;
const HEAD = new RegExp(String.raw`^HTTP/1\.[01] [1-9]\d\d(?: ${TEXT})?(?:\r\n${TOKEN}:${TEXT})*$`);
const INVALID_INTERIM = /^HTTP\/1\.(0|1 101)|\n(content-length|transfer-encoding):/i;
const TRAILER = new RegExp(`^(?!content-length:|transfer-encoding:)${TOKEN}:${TEXT}$`, "i");
const CHUNK_SIZE = new RegExp(`^[0-9a-f]+(?:;${TOKEN}(?:=(?:${TOKEN}|${QUOTED}))?)*$`, "i");
const USED_NAMES = `content-length|content-type|transfer-encoding|connection|keep-alive|link|location|${SLOW_MEMBER_HEADER}`;
const USED_FIELDS = new RegExp(String.raw`\n(${USED_NAMES}):[\t ]*(.*[^\t \r\n])?`, "gi");
const LINE_END = Buffer.from("\r\n");
const HEAD_END = Buffer.from("\r\n\r\n");
const NOTHING: Buffer = Buffer.alloc(0);

type State = "head" | "sized" | "until_close" | "chunk_size" | "chunk" | "chunk_end" | "trailer" | "done";

export class ResponseParser {
  /** How long the server lets the connection stay unused after this response. 0 if it must be closed. */
  keepMs = Infinity;
  readonly #response: HttpResponse = {
    status: 0,
    text: "",
    contentType: undefined,
    link: undefined,
    isMemberSlow: false,
  };
  #state: State = "head";
  /** The start of a head or a line whose end has not arrived. */
  #partial = NOTHING;
  #headBytes = 0;
  #body = NOTHING;
  #bodyBytes = 0;
  /** What the body or the chunk still lacks. */
  #missingBytes = 0;

  /** Returns the response once it is complete, and throws if it is malformed. It keeps no reference to `received`. */
  push(received: Buffer): HttpResponse | undefined {
    const bytes = this.#partial.length === 0 ? received : Buffer.concat([this.#partial, received]);
    this.#partial = NOTHING;
    let at = 0;
    while (at < bytes.length && this.#state !== "done") {
      at = this.#missingBytes > 0 ? this.#readData(bytes, at) : this.#readText(bytes, at);
    }
    if (this.#state !== "done") return undefined;
    if (at < bytes.length) this.keepMs = 0;
    return this.#finish();
  }

  /** Returns the response if the end of the connection completes it. */
  end(): HttpResponse | undefined {
    return this.#state === "until_close" ? this.#finish() : undefined;
  }

  #finish(): HttpResponse {
    if (this.#bodyBytes > 0) this.#response.text = this.#body.toString("utf8", 0, this.#bodyBytes);
    return this.#response;
  }

  #readData(bytes: Buffer, start: number): number {
    const end = Math.min(start + this.#missingBytes, bytes.length);
    this.#missingBytes -= end - start;
    if (this.#missingBytes === 0) this.#state = this.#state === "chunk" ? "chunk_end" : "done";
    if (this.#state === "done" && this.#bodyBytes === 0) {
      this.#response.text = bytes.toString("utf8", start, end);
      return end;
    }
    const size = checkedSize(this.#bodyBytes + end - start);
    if (size > this.#body.length) {
      // Memory follows what has arrived, not what the server has announced.
      const grown = Buffer.allocUnsafe(Math.min(2 * size, BODY_BYTES_MAX));
      this.#body.copy(grown, 0, 0, this.#bodyBytes);
      this.#body = grown;
    }
    this.#bodyBytes += bytes.copy(this.#body, this.#bodyBytes, start, end);
    return end;
  }

  #readText(bytes: Buffer, start: number): number {
    const state = this.#state;
    const delimiter = state === "head" ? HEAD_END : LINE_END;
    const end = bytes.indexOf(delimiter, start);
    const next = end < 0 ? bytes.length : end + delimiter.length;
    const hasFields = state === "head" || state === "trailer";
    if (next - start + (hasFields ? this.#headBytes : 0) > HEAD_BYTES_MAX) {
      throw malformed(`headers of more than ${HEAD_BYTES_MAX} bytes`);
    }
    if (end < 0) {
      // A server of another protocol would never send the end of a head.
      if (state === "head" && !"HTTP/".startsWith(bytes.toString("latin1", start, start + 5))) {
        throw malformed("no HTTP status line");
      }
      this.#partial = Buffer.from(bytes.subarray(start));
    } else {
      if (hasFields) this.#headBytes += next - start;
      const text = bytes.toString("latin1", start, end);
      this.#state = state === "head" ? this.#afterHead(text) : this.#afterLine(text);
    }
    return next;
  }

  #afterHead(head: string): State {
    if (!HEAD.test(head)) throw malformed("an invalid status line or header");
    const status = (this.#response.status = Number(head.slice(9, 12)));
    if (status < 200) {
      if (INVALID_INTERIM.test(head)) throw malformed(`an unexpected status ${status}`);
      return "head";
    }
    const { length, encoding } = this.#readFields(head);
    if (encoding !== undefined && (length !== undefined || encoding.toLowerCase() !== "chunked")) {
      throw malformed("an unusable Transfer-Encoding");
    }
    if (length !== undefined && !/^\d+$/.test(length)) throw malformed("an invalid Content-Length");
    if (status === 204 || status === 304) return "done";
    if (encoding !== undefined) return "chunk_size";
    if (length === undefined) {
      this.#missingBytes = Infinity;
      this.keepMs = 0;
      return "until_close";
    }
    this.#missingBytes = checkedSize(Number(length));
    return this.#missingBytes > 0 ? "sized" : "done";
  }

  /** Notes the headers that the library uses, and returns those that say where the body ends. */
  #readFields(head: string): { length: string | undefined; encoding: string | undefined } {
    const response = this.#response;
    let length, encoding;
    if (head.startsWith("HTTP/1.0")) this.keepMs = 0;
    for (let field; (field = USED_FIELDS.exec(head));) {
      const value = field[2] ?? "";
      switch (field[1]?.toLowerCase()) {
        case "content-length":
          length = joined(length, value);
          break;
        case "content-type":
          response.contentType ??= value;
          break;
        case "transfer-encoding":
          encoding = joined(encoding, value);
          break;
        case "connection":
          if (/close/i.test(value)) this.keepMs = 0;
          break;
        case "keep-alive":
          this.keepMs = Math.min(this.keepMs, 1000 * Number(/timeout=(\d+)/i.exec(value)?.[1] ?? Infinity));
          break;
        case "link":
          response.link = joined(response.link, value);
          break;
        case "location":
          response.location ??= value;
          break;
        default:
          response.isMemberSlow = true;
      }
    }
    return { length, encoding };
  }

  #afterLine(line: string): State {
    if (this.#state === "chunk_size") {
      if (!CHUNK_SIZE.test(line)) throw malformed("an invalid chunk size");
      this.#missingBytes = checkedSize(parseInt(line, 16));
      return this.#missingBytes > 0 ? "chunk" : "trailer";
    }
    if (line === "") return this.#state === "trailer" ? "done" : "chunk_size";
    if (this.#state === "trailer" && TRAILER.test(line)) return "trailer";
    throw malformed("an invalid chunk or trailer");
  }
}

function joined(earlier: string | undefined, value: string): string {
  return earlier === undefined ? value : `${earlier}, ${value}`;
}

function checkedSize(bytes: number): number {
  if (bytes > BODY_BYTES_MAX) throw malformed(`a body of more than ${BODY_BYTES_MAX} bytes`);
  return bytes;
}

function malformed(problem: string): Error {
  return new Error(`the response has ${problem}`);
}

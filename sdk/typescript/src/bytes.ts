// Conversions between text, bytes and base64 that work in any JavaScript runtime.

/** Bytes. Text stands for its UTF-8 encoding. */
export type Data = string | Uint8Array;

/** The number of bytes that are passed as arguments of one call. */
const CHUNK_BYTES = 8192;

const encoder = new TextEncoder();
const strictDecoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
const lossyDecoder = new TextDecoder("utf-8", { ignoreBOM: true });
/** Node's base64 is many times faster than the portable one. */
const NodeBuffer = (globalThis as { Buffer?: typeof Buffer }).Buffer;

export function toBytes(data: Data): Uint8Array {
  return typeof data === "string" ? encoder.encode(data) : data;
}

/** Returns the size of text in UTF-8. */
export function byteLength(text: string): number {
  return NodeBuffer ? NodeBuffer.byteLength(text) : encoder.encode(text).length;
}

/** Returns the text, and throws if the bytes are not UTF-8. */
export function toText(data: Data): string {
  return typeof data === "string" ? data : strictDecoder.decode(data);
}

/** Returns the text, with U+FFFD in place of bytes that are not UTF-8. */
export function toLossyText(data: Data): string {
  return typeof data === "string" ? data : lossyDecoder.decode(data);
}

export function toBase64(bytes: Uint8Array): string {
  if (NodeBuffer) return NodeBuffer.from(bytes.buffer, bytes.byteOffset, bytes.byteLength).toString("base64");
  let binary = "";
  for (let start = 0; start < bytes.length; start += CHUNK_BYTES) {
    binary += String.fromCharCode(...bytes.subarray(start, start + CHUNK_BYTES));
  }
  return btoa(binary);
}

export function fromBase64(base64: string): Uint8Array {
  // The copy keeps Node's shared buffer pool out of the result's `buffer`.
  if (NodeBuffer) return new Uint8Array(NodeBuffer.from(base64, "base64"));
  return Uint8Array.from(atob(base64), (character) => character.charCodeAt(0));
}

// Names a write, so that its repeats take effect once.

let lastMs = 0;

/** A UUID of version 7. Each is above the one before, so that the messages of one publisher keep their order. */
export function uuid7(): string {
  lastMs = Math.max(lastMs + 1 / 4096, Date.now());
  const digits = (number: number, count: number): string => Math.floor(number).toString(16).padStart(count, "0");
  const random = crypto.getRandomValues(new Uint8Array(8)).map((byte, at) => (at ? byte : 0x80 | (byte & 0x3f)));
  const hex = `${digits(lastMs, 12)}7${digits((lastMs % 1) * 4096, 3)}${[...random].map((byte) => digits(byte, 2)).join("")}`;
  return hex.replace(/(.{8})(.{4})(.{4})(.{4})/, "$1-$2-$3-$4-");
}

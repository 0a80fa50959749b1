// Makes requests, tells a refusal from a failure, and decides when to try again.

/** A response that a repeat would not change. */
export class Refusal extends Error {
  /** @param {{ code?: string, detail?: string }} problem */
  constructor({ code = "", detail = "The request was refused." }) {
    super(detail);
    this.code = code;
  }
}

/** @type {(url: string, options: RequestInit) => Promise<any>} */
export async function fetchJson(url, options) {
  const response = await fetch(url, options).catch((cause) => {
    throw new Error("The chat cannot be reached. Try again.", { cause });
  });
  if (response.ok) return response.json();

  if (response.status === 401) {
    // A reload leads to the sign-in. The caller waits for it, so that it keeps what it has not sent.
    location.reload();
    return new Promise(() => {});
  }
  if (response.status >= 500 || [408, 429].includes(response.status)) throw new Error("The chat is busy. Try again.");
  throw new Refusal(await response.json().catch(() => ({})));
}

/** Random, so that the pages of a lost machine do not return together. */
export function pause() {
  return new Promise((resolve) => setTimeout(resolve, 250 + 1000 * Math.random()));
}

export async function untilVisible() {
  while (document.hidden) {
    await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
  }
}

/** @param {Date | null} updatedAt */
export function describeOutage(updatedAt) {
  return updatedAt ? `Not updated since ${updatedAt.toLocaleString()}. Connecting…` : "Connecting…";
}

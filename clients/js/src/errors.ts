// What can go wrong. Each error says whether a write may have taken effect.

/** The body of a refusal (RFC 9457). A proxy's error page has only `detail`. */
export interface Problem {
  code?: string;
  detail?: string;
  outcome?: "failed" | "unknown";
}

/** A node refused the request. It had no effect. A failed condition has the status 412. */
export class Refused extends Error {
  override name = "Refused";
  readonly code: string;

  constructor(
    readonly status: number,
    readonly problem: Problem,
    /** The milliseconds that `Retry-After` asks for, or 0. */
    readonly retryAfter = 0,
  ) {
    super(`${status}${problem.code ? ` ${problem.code}` : ""}: ${problem.detail ?? ""}`);
    this.code = problem.code ?? "";
  }
}

/** No node could serve the request in time. It had no effect, so you may send it again. */
export class Unavailable extends Error {
  override name = "Unavailable";
}

/** The write may have taken effect, or may take effect later. */
export class UnknownOutcome extends Error {
  override name = "UnknownOutcome";
}

/** The `token` function threw, returned no token, or took too long. The request had no effect. */
export class TokenError extends Error {
  override name = "TokenError";
}

/** A wrong header must not silence a device for days. */
const RETRY_AFTER_MAX_MS = 60_000;

export function retryAfter(headers: Headers): number {
  const text = headers.get("Retry-After") ?? "";
  // A date counts from the answer's own, because the clock of this device may be wrong.
  const now = Date.parse(headers.get("Date") ?? "") || Date.now();
  const ms = /^\d+(\.\d+)?$/.test(text) ? Number(text) * 1000 : Date.parse(text) - now;
  return ms > 0 ? Math.min(ms, RETRY_AFTER_MAX_MS) : 0;
}

export async function refusal(response: Response): Promise<Refused> {
  const { status, headers } = response;
  const text = status < 400 ? "the server redirects; give the client the final address" : await response.text();
  // The answer to a HEAD has this type and no body.
  const isProblem = text !== "" && headers.get("Content-Type")?.startsWith("application/problem+json");
  return new Refused(
    status,
    isProblem ? (JSON.parse(text) as Problem) : { detail: text.slice(0, 200) },
    retryAfter(headers),
  );
}

/** Turns the refusal with this code into `undefined`. */
export async function unless<T>(code: string, read: Promise<T>): Promise<T | undefined> {
  try {
    return await read;
  } catch (error) {
    if (error instanceof Refused && error.code === code) return undefined;
    throw error;
  }
}

/** Whether another node, or a later try, would refuse the request too. */
export function isFinal({ status, code }: Refused): boolean {
  return (status < 500 && status !== 408 && status !== 429) || code === "method_failed" || code === "group_full";
}

export function couldApply({ status, code, problem }: Refused): boolean {
  return problem.outcome ? problem.outcome === "unknown" : !(code && [408, 429, 503, 507].includes(status));
}

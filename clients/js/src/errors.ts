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
  ) {
    super(`${status} ${problem.code ?? ""}: ${problem.detail ?? ""}`);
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

export async function refusal(response: Response): Promise<Refused> {
  const text = response.status < 400 ? "the server redirects; give the client the final address" : await response.text();
  const isProblem = response.headers.get("Content-Type") === "application/problem+json";
  return new Refused(response.status, isProblem ? (JSON.parse(text) as Problem) : { detail: text.slice(0, 200) });
}

/** Whether another node, or a later try, would refuse the request too. */
export function isFinal({ status }: Refused): boolean {
  return status < 500 && status !== 408 && status !== 429;
}

export function couldApply({ status, code, problem }: Refused): boolean {
  return problem.outcome ? problem.outcome === "unknown" : !(code && [408, 429, 503, 507].includes(status));
}

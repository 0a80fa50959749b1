// Reads the bodies of answers, and throws for one that no node would give.

/** Reads the body of an answer. If it throws, the try has failed. */
export type Reader<T> = (response: Response) => Promise<T>;

/** Reads a JSON object that must have this member, because a proxy may answer 200 with a page of its own. */
export function jsonWith<T extends object>(member: keyof T & string): Reader<T> {
  return async (response) => {
    const body = (await response.json()) as T;
    if (!(member in body)) throw new Error(`the answer has no \`${member}\`, so it is not from Ringfort`);
    return body;
  };
}

/** Reads a stored value. A node never serves one as HTML, so such an answer is a proxy's page. */
export async function storedBytes(response: Response): Promise<ArrayBuffer> {
  if (response.headers.get("Content-Type")?.startsWith("text/html"))
    throw new Error("the answer is a web page, so it is not from Ringfort");
  return response.arrayBuffer();
}

export function noContent({ status }: Response): Promise<void> {
  return status === 204
    ? Promise.resolve()
    : Promise.reject(new Error(`the answer has the status ${status}, so it is not from Ringfort`));
}

/**
 * A node sets this header on each response of the app, and on no refusal. The body cannot tell, because a handler may pass on a refusal
 * that it got after a write. A browser hides all of a redirect, so the handler may have run.
 */
export function isFromApp({ headers, type }: Response): boolean {
  return type === "opaqueredirect" || headers.has("Ringfort-App");
}

export async function appBytes(response: Response): Promise<ArrayBuffer> {
  if (!isFromApp(response)) throw new Error("the answer is not the app's");
  return response.arrayBuffer();
}

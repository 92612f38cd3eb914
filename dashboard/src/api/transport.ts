// Every request goes through here. The browser adds the session cookie by itself; no script can read it.

import { setClock } from "@/model/clock";
import { ApiError, errorOf } from "./errors";

/** The time limit for the response headers. The body may take longer, as that of a verification does. */
const TIMEOUT_MS = 20_000;
const TOO_MANY_REQUESTS = 429;

let readsWaitUntil = 0;
let respond = askNode;

/** Send all requests to `standIn` instead of the node. The demo uses this to respond from a recording. */
export function replaceNode(standIn: (request: Request) => Promise<Response>) {
  respond = standIn;
}

/** Return whether this is the recorded demo, which has no streams, no session to end and no reachable nodes. */
export const isRecording = () => respond !== askNode;

/** Return a random idempotency key. `crypto.randomUUID` would need HTTPS. */
export const newIdempotencyKey = () => crypto.getRandomValues(new Uint32Array(4)).join("-");

/** Send a request, and throw `ApiError` unless it succeeds. A 401 also dispatches `unauthorized` on the window. */
export async function send(request: Request): Promise<Response> {
  if (request.method === "GET") {
    const waitMs = readsWaitUntil - performance.now();
    if (waitMs > 0) await new Promise((resolve) => setTimeout(resolve, waitMs));
  } else if (!request.headers.has("Idempotency-Key")) {
    // The key makes the request take effect only once, even if the browser or a proxy resends it.
    request.headers.set("Idempotency-Key", newIdempotencyKey());
  }
  const response = await respond(request);
  setClock(response.headers.get("Date"));
  if (response.ok) return response;
  if (response.status === 401) dispatchEvent(new Event("unauthorized"));
  if (response.status === TOO_MANY_REQUESTS) {
    readsWaitUntil = performance.now() + 1000 * (Number(response.headers.get("Retry-After")) || 0);
  }
  throw await errorOf(response);
}

async function askNode(request: Request): Promise<Response> {
  const timeout = new AbortController();
  const timer = setTimeout(() => timeout.abort(), TIMEOUT_MS);
  try {
    return await fetch(request, { signal: AbortSignal.any([request.signal, timeout.signal]) });
  } catch (error) {
    if (request.signal.aborted) throw error;
    throw new ApiError("The node does not respond.");
  } finally {
    clearTimeout(timer);
  }
}

// Talking to the node. The browser adds the session cookie by itself; no script can read it.

import { show } from "./dom.js";
import { setClock } from "./format.js";
import { problem } from "./widgets.js";

const TIMEOUT_MS = 20_000;
const POLL_MS = 2000;
export const RETRY_MAX_MS = 15_000;
/** A retry would get the same response. */
const FINAL_STATUSES = [400, 403, 404, 422];

/** A refusal, or with status 0 no response. Its message is for people. */
export class ApiError extends Error {
  constructor(message, status = 0, retryAfterMs = 0) {
    super(message);
    this.status = status;
    this.retryAfterMs = retryAfterMs;
  }
}

/** The message of an ApiError. Anything else is a defect, and is logged to the console. */
export function messageOf(error) {
  if (error instanceof ApiError) return error.message;
  throw error;
}

/** Returns the response's document. A 401 is also announced as the event "unauthorized" of the window. */
export async function request(method, path, { body, headers } = {}) {
  const response = await fetch(path, {
    method,
    headers: { ...(body && { "Content-Type": "application/json" }), ...headers },
    body: JSON.stringify(body),
    signal: AbortSignal.timeout(TIMEOUT_MS),
  }).catch(() => {
    throw new ApiError("The node does not respond.");
  });
  const { ok, status } = response;
  setClock(response.headers.get("Date"));
  const parsed = await response.json().catch(() => null); // a proxy's error page is not JSON
  if (ok && (parsed || status === 204)) return parsed;
  if (status === 401) dispatchEvent(new Event("unauthorized"));
  const retryAfterMs = 1000 * (Number(response.headers.get("Retry-After")) || 0);
  throw new ApiError(parsed?.detail ?? `The node's response cannot be read (HTTP ${status}).`, status, retryAfterMs);
}

export const get = (path) => request("GET", path);

/** A change of the cluster, which has one effect even if the browser or a proxy sends it again. */
export function write(method, path, body) {
  const key = crypto.getRandomValues(new Uint32Array(4)).join("-");
  return request(method, path, { body, headers: { "Idempotency-Key": key } });
}

/**
 * Calls `work` again and again, one call at a time, until `signal` aborts. Rests while the page is hidden, and
 * slows down while the node is unavailable or says so. A failure is shown in `problemBox` for as long as it lasts.
 * Where `work` returns false, or a refusal is final, it waits to be woken.
 *
 * Returns the function that wakes it.
 */
export function poll(work, { signal, problemBox, everyMs = POLL_MS }) {
  let timer,
    busy = false,
    wanted = false,
    failures = 0,
    notBefore = 0;

  /** Returns the milliseconds until the next call, or null. */
  async function attempt() {
    try {
      const again = (await work()) !== false;
      failures = 0;
      show(problemBox);
      return again ? everyMs : null;
    } catch (error) {
      const final = FINAL_STATUSES.includes(error.status);
      show(problemBox, problem(messageOf(error) + (final ? "" : " This page tries again by itself.")));
      notBefore = performance.now() + error.retryAfterMs;
      return final ? null : Math.min(POLL_MS * 2 ** failures++, RETRY_MAX_MS);
    }
  }

  async function turn() {
    if (signal.aborted || document.hidden) return;
    [busy, wanted] = [true, false];
    const waitMs = await attempt();
    busy = false;
    if (wanted) schedule(0);
    else if (waitMs !== null) schedule(waitMs);
  }

  function schedule(waitMs) {
    clearTimeout(timer);
    timer = setTimeout(turn, Math.max(waitMs, notBefore - performance.now()));
  }

  function wake() {
    if (busy) wanted = true;
    else schedule(0);
  }

  document.addEventListener("visibilitychange", wake, { signal });
  wake();
  return wake;
}

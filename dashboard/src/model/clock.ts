// Times are compared with the clock of the node that responds, not with this machine's.

/** The change in clock offset that is ignored as noise, because the Date header has only whole seconds. */
const RESOLUTION_MS = 2000;

let nodeAheadMs = 0;
let stoppedAt: number | undefined;

export function setClock(httpDate: string | null) {
  const aheadMs = Date.parse(httpDate ?? "") - Date.now();
  if (Math.abs(aheadMs - nodeAheadMs) > RESOLUTION_MS) nodeAheadMs = aheadMs;
}

/** Freeze `now()` at `at`. The demo uses this because all of its data is from one moment. */
export function stopClock(at: number) {
  stoppedAt = at;
}

/** Return the current time by the node's clock, in Unix milliseconds. */
export const now = () => stoppedAt ?? Date.now() + nodeAheadMs;

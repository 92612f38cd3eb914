// Times are compared with the clock of the node that responds, not with this machine's.

/** The Date header has whole seconds, so a smaller difference says nothing. */
const RESOLUTION_MS = 2000;

let nodeAheadMs = 0;
let stoppedAt: number | undefined;

export function setClock(httpDate: string | null) {
  const aheadMs = Date.parse(httpDate ?? "") - Date.now();
  if (Math.abs(aheadMs - nodeAheadMs) > RESOLUTION_MS) nodeAheadMs = aheadMs;
}

/** For the demo, whose data is all of one moment. */
export function stopClock(at: number) {
  stoppedAt = at;
}

/** In Unix milliseconds. */
export const now = () => stoppedAt ?? Date.now() + nodeAheadMs;

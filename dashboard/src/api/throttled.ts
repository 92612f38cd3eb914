const LEAST_REST_MS = 1500;
const MOST_REST_MS = 10_000;
/** The ratio of pause to work time, so that an open page keeps a slow node busy for only a tenth of the time. */
const REST_PER_WORK = 9;

/**
 * Return a throttle whose `ask` runs `work`, one run at a time, with a pause before the first run and after each.
 * Calls during a run or a pause are merged into one later run.
 */
export function throttled(work: () => Promise<unknown>) {
  let isAsked = false;
  let isBusy = true;
  let isStopped = false;
  let timer = setTimeout(next, LEAST_REST_MS);

  async function next() {
    isBusy = isAsked;
    if (!isAsked || isStopped) return;
    isAsked = false;
    const began = performance.now();
    await work().catch(() => {}); // the component that shows the data also shows its error
    const restMs = Math.min(Math.max(REST_PER_WORK * (performance.now() - began), LEAST_REST_MS), MOST_REST_MS);
    timer = setTimeout(next, restMs);
  }

  return {
    ask() {
      isAsked = true;
      if (!isBusy) void next();
    },
    stop() {
      isStopped = true;
      clearTimeout(timer);
    },
  };
}

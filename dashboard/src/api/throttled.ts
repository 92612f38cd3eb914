const LEAST_REST_MS = 1500;
const MOST_REST_MS = 10_000;
/** So an open page keeps a slow node busy for at most a tenth of its time. */
const REST_PER_WORK = 9;

/** Does `work` when asked, one at a time, with a rest after each and before the first. What is asked meanwhile is done once. */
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
    await work().catch(() => {}); // whoever shows the data shows its error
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

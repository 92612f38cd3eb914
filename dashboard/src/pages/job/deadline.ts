/** Calls `act` once for any number of requests, by the earliest time that one of them has asked for. */
export function deadline(act: () => unknown) {
  let timer: ReturnType<typeof setTimeout> | undefined;
  let dueAt = Number.POSITIVE_INFINITY;

  function cancel() {
    clearTimeout(timer);
    dueAt = Number.POSITIVE_INFINITY;
  }

  function within(ms: number) {
    if (performance.now() + ms >= dueAt) return;
    clearTimeout(timer);
    dueAt = performance.now() + ms;
    timer = setTimeout(() => {
      cancel();
      act();
    }, ms);
  }
  return { within, cancel };
}

/** Create a timer that merges any number of `within(ms)` calls into one call of `act`, at the earliest deadline. */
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

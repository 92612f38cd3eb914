import { expect, test, vi } from "vitest";
import { deadline } from "./deadline";

test("many requests are one call, by the earliest of their times", () => {
  vi.useFakeTimers();
  const act = vi.fn();
  const { within, cancel } = deadline(act);
  for (const ms of [1500, 150, 1500]) within(ms);
  vi.advanceTimersByTime(150);
  expect(act).toHaveBeenCalledOnce();
  within(10);
  cancel();
  vi.runAllTimers();
  expect(act).toHaveBeenCalledOnce();
  vi.useRealTimers();
});

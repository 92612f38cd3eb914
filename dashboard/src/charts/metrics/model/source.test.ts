import { expect, test } from "vitest";
import { batched } from "./source";

test("charts that ask together share requests of bounded size", async () => {
  const asked: number[] = [];
  const read = batched(async (metrics) => {
    asked.push(metrics.length);
    return new Map();
  });
  const whole = Array.from({ length: 20 }, (_, i) => read(`metric ${i}`, { steps: null, points: 9 }));
  await Promise.all([...whole, read("metric 0", { steps: [1, 2], points: 9 })]);
  await read("metric 0", { steps: null, points: 9 });
  expect(asked).toEqual([16, 4, 1, 1]);
});

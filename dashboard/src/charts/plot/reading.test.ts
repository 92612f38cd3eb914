import { expect, test } from "vitest";
import { moved, readingsAt, snap } from "./reading";

const LINES = [
  { name: "short", x: [1, 2, 3], y: [1, NaN, 3] },
  { name: "sparse", x: [2, 50, 100], y: [4, 5, 6] },
];

test("the cursor rests on points that are in view", () => {
  expect(snap(LINES, 30, [0, 100])).toBe(50);
  expect(snap(LINES, 30, [0, 40])).toBe(3);
  expect(snap(LINES, 30, [10, 40])).toBeNull();
});

test("a line that has ended has no reading, and NaN is one", () => {
  expect(readingsAt(LINES, 50, 1).map((one) => one.name)).toEqual(["sparse"]);
  expect(readingsAt(LINES, 2, 1).map((one) => one.y)).toEqual([NaN, 4]);
});

test("keys go through the points of all lines, and stop at the edge", () => {
  const from = (x: number, key: string) => moved(key, LINES, x, [2, 60]);
  expect([from(3, "ArrowRight"), from(50, "ArrowRight"), from(2, "ArrowLeft")]).toEqual([50, 50, 2]);
  expect([from(3, "Home"), from(3, "End"), from(3, "Tab")]).toEqual([2, 50, undefined]);
});

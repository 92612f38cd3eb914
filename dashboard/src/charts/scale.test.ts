import { expect, test } from "vitest";
import { figure } from "@/model/format";
import type { Range } from "./line";
import { linearScale, logScale, tickLabels } from "./scale";

const RANGES: Range[] = [
  [0, 0],
  [1e-4, 1e-4],
  [-3, -3],
  [0.5, 0.9],
  [1, 1 + 2e-16],
  [0.99999991, 0.99999999],
  [1e-310, 1e-305],
  [1e-12, 3],
  [2, Number.MAX_VALUE],
  [-Number.MAX_VALUE, Number.MAX_VALUE],
];

test.each(RANGES)("values from %s to %s have a place, and ticks that differ", (...range) => {
  for (const scale of [linearScale(range, 5), ...(range[0] > 0 ? [logScale(range, 5)] : [])]) {
    for (const value of [...range, ...scale.ticks]) {
      expect(scale.at(value)).toBeGreaterThanOrEqual(0);
      expect(scale.at(value)).toBeLessThanOrEqual(1);
    }
    expect(scale.ticks.length).toBeGreaterThan(0);
    expect(scale.ticks.length).toBeLessThan(10);
    expect(new Set(tickLabels(scale.ticks, figure)).size).toBe(scale.ticks.length);
  }
});

test("a log scale gives small values as much room as large ones", () => {
  const { at, ticks } = logScale([1e-8, 1e-4], 5);
  expect(at(1e-6)).toBeCloseTo(0.5);
  expect(ticks).toEqual([1e-8, 1e-7, 1e-6, 1e-5, 1e-4]);
});

test("given ends hold, unless a value is beyond them", () => {
  const { at } = linearScale([2, 3], 5, 0, 8);
  expect([at(0), at(8)]).toEqual([0, 1]);
  expect(linearScale([2, 9], 5, 0, 8).at(9)).toBeLessThan(1);
});

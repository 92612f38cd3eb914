import { expect, test } from "vitest";
import type { Period } from "../past";
import { clustered, moved, ticksOf, wholeOf, within } from "./axis";
import { folded, ranksOf } from "./model";

const WHOLE = { from: 1000, to: 9000 };

test.each([1, 16, 17, 100, 1024])("each of %i ranks is in one of a few lanes", (size) => {
  const lanes = folded({ first: 0, last: size - 1 }, [1, 3, 5, 7, 9, 11, size - 1]);
  const ranks = lanes.flatMap(({ first, last }) => Array.from({ length: last - first + 1 }, (_, n) => first + n));
  expect(ranks).toEqual([...Array(size).keys()]);
  expect(lanes.length).toBeLessThanOrEqual(16);
  expect(lanes.at(-1)?.first).toBe(size - 1);
});

test("an address cannot ask for what is not there", () => {
  for (const text of [null, "x", "5-2", "8-9"]) expect(ranksOf(text, 8)).toEqual({ first: 0, last: 7 });
  expect(ranksOf("4-99", 8)).toEqual({ first: 4, last: 7 });
  for (const [from, to] of [
    [0, 0],
    [Number.NaN, 5000],
    [5000, 2000],
    [0, 1e99],
  ] as const)
    expect(within(WHOLE, { from, to })).toBeNull();
});

test("zooming and moving stay within the run", () => {
  expect(moved(WHOLE, WHOLE, 0.5, 0)).toEqual({ from: 3000, to: 7000 });
  expect(moved(WHOLE, { from: 4000, to: 8000 }, 1, 0.5)).toEqual({ from: 5000, to: 9000 });
  expect(within(WHOLE, moved(WHOLE, { from: 1000, to: 6000 }, 2, 0))).toBeNull();
});

test("a long first wait does not squeeze the run", () => {
  const periods = [0, 1000].map((at, n) => ({ part: n ? "starting" : "queued", began_at: new Date(at).toISOString() }));
  expect(wholeOf(periods as Period[], 2000).from).toBe(1000);
  expect(wholeOf(periods as Period[], 20_000).from).toBe(0);
});

test.each([20, 900, 60_000, 864e5, 400 * 864e5])("%i ms have a few distinct ticks", (length) => {
  const from = Date.UTC(2026, 2, 28, 7, 1, 2, 3);
  const ticks = ticksOf({ from, to: from + length }, 8);
  expect(ticks.length).toBeGreaterThan(1);
  expect(ticks.length).toBeLessThanOrEqual(9);
  expect(new Set(ticks.map(({ label }) => label)).size).toBe(ticks.length);
});

test("marks that would cover each other are grouped", () => {
  const marks = [0, 4, 9, 12, 40].map((at) => ({ at }));
  expect(clustered(marks, 10).map((group) => group.length)).toEqual([3, 1, 1]);
});

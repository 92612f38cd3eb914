import { expect, test } from "vitest";
import type { Schema } from "@/api/client";
import { curveOf, lineOf, refined, remarksOn, stepsToRefine } from "./curve";
import { unthinned } from "./unthinned";

type Series = Schema["SeriesView"];

const series = (steps: number[], more: Partial<Series> = {}): Series => ({
  name: "loss",
  steps,
  values: steps,
  times: steps,
  total: steps.length,
  ...more,
});
const curve = (steps: number[], more?: Partial<Series>) => curveOf(series(steps, more), "loss", 0);
const upTo = (n: number) => Array.from({ length: n }, (_, i) => i + 1);
const smooth = (steps: number[], more: Partial<Series>) => lineOf(curve(steps, more), "step", null, 1).smooth ?? [];

test("what JSON cannot hold is a number again, and spoils no smoothed neighbour", () => {
  const more = { values: [1, null, null, 1], not_finite: { 2: "NaN", 3: "-Infinity" } };
  expect(lineOf(curve(upTo(4), more), "step", null, 0).y).toEqual([1, NaN, -Infinity, 1]);
  expect(smooth(upTo(4), more)).toEqual([1, null, null, 1]);
});

test("smoothing leaves a constant exactly as it is, and a slope where it is", () => {
  expect(new Set(smooth(upTo(500), { values: Array(500).fill(1e-4) }))).toEqual(new Set([1e-4]));
  expect(smooth(upTo(501), {})[250]).toBeCloseTo(251);
});

test("a thinned curve is smoothed from its means, not from its extremes", () => {
  const more = { values: [1, 9, 0, 9, 1], means: [1, 1, 1, 1, 1], total: 400 };
  expect(smooth([1, 100, 200, 300, 400], more)).toEqual([1, 1, 1, 1, 1]);
});

test("on a time axis, points are in the order of their times", () => {
  const recovered = curve(upTo(4), { times: [10, 30, 12, null] });
  expect(lineOf(recovered, "elapsed", null, 0)).toMatchObject({ x: [0, 2, 20], y: [1, 3, 2] });
});

test("a zoom fetches only what was thinned, and keeps the rest of the curve", () => {
  const whole = curve([1, 100, 200, 300], { total: 300 });
  expect(stepsToRefine([curve(upTo(9))], "step", [2, 4])).toBeNull();
  expect(stepsToRefine([whole], "time", [120_000, 130_000])).toEqual([100, 200]);
  const { points, isThinned } = refined(whole, curve([99, 100, 101]), [99, 101]);
  expect([points.map(({ step }) => step), isThinned]).toEqual([[1, 99, 100, 101, 200, 300], false]);
});

test("remarks say what is not shown", () => {
  expect(remarksOn([curve([1])], [0, -1, 2], true)).toEqual(["left out: 2 values at or below 0"]);
  expect(remarksOn([curve([1])], [0, -1, 2], false)).toEqual([]);
  expect(remarksOn([curve([1, 9], { whole_from_step: 5 })], [], false)[0]).toMatch(/^before step 5/);
});

test("an export has each point once, however the points are spread", async () => {
  const all = [...upTo(300), 1e6, 1e6 + 1];
  async function read([from, to]: readonly [number, number]) {
    const steps = all.filter((step) => step >= from && step <= to);
    const kept = steps.length > 10 ? steps.filter((_, i) => i % 40 === 0 || i === steps.length - 1) : steps;
    return series(kept, { total: steps.length });
  }
  const found = [];
  for await (const part of unthinned(await read([0, Infinity]), read)) found.push(...part.steps);
  expect(found).toEqual(all);
});

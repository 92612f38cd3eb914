// A metric's series as the API has it, and as a line of a chart.

import type { Schema } from "@/api/client";
import { count, plural } from "@/model/format";
import { type Axis, isNumber, isWithin, type Line, type Range, rangeOf } from "../../line";
import { smoothed } from "./smoothing";

export interface Point {
  step: number;
  value: number;
  /** In Unix milliseconds; NaN if it is not known. */
  time: number;
  /** Of the values that this point stands for, and their weight. Thinning keeps only the extremes. */
  mean: number;
  weight: number;
}

/** One metric of one run or rank. */
export interface Curve {
  name: string;
  colour: number;
  points: Point[];
  /** Of the steps that were asked for: whether points were left out, and from which step on the nodes have all. */
  isThinned: boolean;
  wholeFrom: number;
  /** Where elapsed time begins, in Unix milliseconds. */
  origin: number;
}

export function curveOf(series: Schema["SeriesView"], name: string, colour: number, startedAt?: string | null): Curve {
  const { steps, values, times, means } = series;
  const points = steps.map((step, i) => {
    const value = values[i] ?? Number(series.not_finite?.[step] ?? NaN);
    const weight = means ? step - (steps[i - 1] ?? step - 1) : 1;
    return { step, value, time: (times?.[i] ?? NaN) * 1000, mean: means?.[i] ?? value, weight };
  });
  // The clock of a rank's host may be behind that of the leader.
  const origin = rangeOf([Date.parse(startedAt ?? ""), points[0]?.time ?? NaN])?.[0] ?? NaN;
  return {
    name,
    colour,
    points,
    isThinned: series.total > steps.length,
    wholeFrom: series.whole_from_step ?? 0,
    origin,
  };
}

export function xOf({ step, time }: Pick<Point, "step" | "time">, axis: Axis, origin: number): number {
  return axis === "step" ? step : axis === "time" ? time : (time - origin) / 1000;
}

/** The steps for which to fetch finer points; null if the curves have all points of that range. */
export function stepsToRefine(curves: readonly Curve[], axis: Axis, range: Range): Range | null {
  const thinned = curves.filter((curve) => curve.isThinned);
  if (!thinned.length) return null;
  if (axis === "step") return [Math.max(0, Math.floor(range[0]) - 1), Math.max(0, Math.ceil(range[1]) + 1)];
  return rangeOf(
    thinned.flatMap(({ points, origin }) =>
      points.flatMap((point, i) => {
        const next = points[i + 1] ?? point;
        const [from, to] = [xOf(point, axis, origin), xOf(next, axis, origin)];
        return Math.min(from, to) <= range[1] && Math.max(from, to) >= range[0] ? [point.step, next.step] : [];
      }),
    ),
  );
}

/** The whole curve, with the finer points of some steps in place of its own. */
export function refined(whole: Curve, part: Curve | undefined, [from, to]: Range): Curve {
  if (!part) return whole;
  const [before, after] = [
    whole.points.filter(({ step }) => step < from),
    whole.points.filter(({ step }) => step > to),
  ];
  // Weights are in steps wherever a curve is thinned.
  const inside = part.points.map((point, i) => ({
    ...point,
    weight: whole.isThinned ? point.step - (part.points[i - 1]?.step ?? point.step - 1) : point.weight,
  }));
  return { ...part, origin: whole.origin, points: [...before, ...inside, ...after] };
}

/** `smoothing` is from 0 to 1, and relative to the steps in the range. */
export function lineOf(
  { name, colour, points, origin }: Curve,
  axis: Axis,
  range: Range | null,
  smoothing: number,
): Line {
  const xs = points.map((point) => xOf(point, axis, origin));
  const shown = rangeOf(points.flatMap(({ step }, i) => (!range || isWithin(xs[i] ?? NaN, range) ? step : [])));
  const smooth = smoothing && shown ? smoothed(points, smoothing, shown[1] - shown[0]) : undefined;
  // After a recovery, steps that were not done again yet are older than those before them.
  const order = [...xs.keys()].filter((i) => isNumber(xs[i])).sort((a, b) => (xs[a] ?? 0) - (xs[b] ?? 0));
  return {
    name,
    colour,
    x: order.map((i) => xs[i] ?? NaN),
    y: order.map((i) => points[i]?.value ?? null),
    smooth: smooth && order.map((i) => smooth[i] ?? null),
  };
}

/** What the picture alone would hide. `values` are those that are in view. */
export function remarksOn(curves: readonly Curve[], values: readonly number[], log: boolean): string[] {
  const isThinned = curves.some((curve) => curve.isThinned);
  const outlined = curves.filter(({ wholeFrom, points }) => wholeFrom > (points[0]?.step ?? Infinity));
  const wholeFrom = Math.max(0, ...outlined.map((curve) => curve.wholeFrom));
  const finite = values.filter(isNumber);
  const hidden = log ? finite.filter((value) => value <= 0).length : 0;
  const remarks = [];
  if (finite.length < values.length) remarks.push("bar at the edge: NaN or infinite");
  if (hidden === finite.length && hidden) remarks.push("linear scale: no value is above 0");
  else if (hidden) remarks.push(`left out: ${isThinned ? "at least " : ""}${plural(hidden, "value")} at or below 0`);
  if (wholeFrom) remarks.push(`before step ${count(wholeFrom)}: the lowest and highest values only`);
  if (isThinned) remarks.push("thinned, spikes kept");
  return remarks;
}

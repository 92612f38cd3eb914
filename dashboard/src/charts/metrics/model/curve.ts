// Converts a metric's series from the API into a line of a chart.

import type { Schema } from "@/api/client";
import { count, plural } from "@/model/format";
import { type Axis, isNumber, isWithin, type Line, type Range, rangeOf } from "../../line";
import { smoothed } from "./smoothing";

export interface Point {
  step: number;
  value: number;
  /** The point's time in Unix milliseconds, or NaN if unknown. */
  time: number;
  /** The mean and weight of the values that this point represents. Downsampling keeps only extremes in `value`. */
  mean: number;
  weight: number;
}

/** One metric of one run or rank. */
export interface Curve {
  name: string;
  colour: number;
  points: Point[];
  /** Whether the requested steps were downsampled. `wholeFrom` is the first of them stored at full resolution. */
  isThinned: boolean;
  wholeFrom: number;
  /** The zero of the elapsed time axis, in Unix milliseconds. */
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

/** Return the step range to fetch at a higher resolution, or null if the curves already have all points in `range`. */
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

/** Return `whole` with its points in a step range replaced by the higher-resolution points of `part`. */
export function refined(whole: Curve, part: Curve | undefined, [from, to]: Range): Curve {
  if (!part) return whole;
  const [before, after] = [
    whole.points.filter(({ step }) => step < from),
    whole.points.filter(({ step }) => step > to),
  ];
  // In a downsampled curve, a point's weight is the number of steps that it covers.
  const inside = part.points.map((point, i) => ({
    ...point,
    weight: whole.isThinned ? point.step - (part.points[i - 1]?.step ?? point.step - 1) : point.weight,
  }));
  return { ...part, origin: whole.origin, points: [...before, ...inside, ...after] };
}

/** Convert a curve into a chart line. `smoothing` is from 0 to 1, relative to the number of steps in `range`. */
export function lineOf(
  { name, colour, points, origin }: Curve,
  axis: Axis,
  range: Range | null,
  smoothing: number,
): Line {
  const xs = points.map((point) => xOf(point, axis, origin));
  const shown = rangeOf(points.flatMap(({ step }, i) => (!range || isWithin(xs[i] ?? NaN, range) ? step : [])));
  const smooth = smoothing && shown ? smoothed(points, smoothing, shown[1] - shown[0]) : undefined;
  // Sort by x: after a recovery, steps that have not been repeated yet have earlier times than the steps before them.
  const order = [...xs.keys()].filter((i) => isNumber(xs[i])).sort((a, b) => (xs[a] ?? 0) - (xs[b] ?? 0));
  return {
    name,
    colour,
    x: order.map((i) => xs[i] ?? NaN),
    y: order.map((i) => points[i]?.value ?? null),
    smooth: smooth && order.map((i) => smooth[i] ?? null),
  };
}

/** Return notes on what the chart cannot show, such as omitted points. `values` are the values in view. */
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

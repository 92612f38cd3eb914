// The data of a chart, and its description for screen readers.

import { count, duration } from "@/model/format";
import { dateAndTime } from "@/model/times";

export type Range = readonly [low: number, high: number];
/** A value formatter. `resolution` is the smallest difference that the text should show. */
export type Format = (value: number, resolution?: number) => string;
/** The unit of the x axis: steps, Unix milliseconds, or seconds since a start. */
export type Axis = "step" | "time" | "elapsed";

export interface Line {
  name: string;
  /** The x values, in ascending order. Lines need not share them. */
  x: readonly number[];
  /** The value at each x. null leaves a gap; so do NaN and infinities, which are also marked at the chart's edge. */
  y: readonly (number | null)[];
  /** The smoothed values, drawn over a faded `y`. */
  smooth?: readonly (number | null)[];
  /** The palette index; by default the line's index among the lines. */
  colour?: number;
}

export interface Mark {
  x: number;
  /** The x at which the mark ends, which makes it a band. */
  until?: number;
  kind: "failure" | "anomaly" | "rollback" | "skipped" | "checkpoint" | "chosen";
  /** The text to show when the cursor is near the mark. */
  text: string;
}

export const isNumber = (value: unknown): value is number => Number.isFinite(value);

export const isWithin = (x: number, [low, high]: Range) => x >= low && x <= high;

export const touches = ({ x, until = x }: Mark, [low, high]: Range) => until >= low && x <= high;

export function rangeOf(values: Iterable<number>): Range | null {
  let [low, high] = [Infinity, -Infinity];
  for (const value of values) {
    if (value < low) low = value;
    if (value > high) high = value;
  }
  return low <= high ? [low, high] : null;
}

export const extentOf = (lines: readonly Line[]) =>
  rangeOf(lines.flatMap(({ x }) => [...x.slice(0, 1), ...x.slice(-1)]));

/** Return the non-null y values whose x is within `range`. */
export const valuesIn = (lines: readonly Line[], range: Range) =>
  lines.flatMap(({ x, y }) => y.filter((value, i): value is number => value !== null && isWithin(x[i] ?? NaN, range)));

/** Return how many of the ascending `xs` are less than `x`. */
export function countBelow(xs: readonly number[], x: number): number {
  let [low, high] = [0, xs.length];
  while (low < high) {
    const middle = (low + high) >> 1;
    if ((xs[middle] ?? x) < x) low = middle + 1;
    else high = middle;
  }
  return low;
}

/** Return the index of the value nearest to `x` in the ascending `xs`, or -1 if `xs` is empty. */
export function nearest(xs: readonly number[], x: number): number {
  const after = countBelow(xs, x);
  return (xs[after] ?? Infinity) - x < x - (xs[after - 1] ?? -Infinity) ? after : after - 1;
}

export function placeOf(axis: Axis, x: number): string {
  if (axis === "step") return `step ${count(x)}`;
  return axis === "time" ? dateAndTime(x) : duration(x);
}

const MAX_DESCRIBED = 8;

/** Return a chart's text alternative for screen readers. */
export function describe(label: string, lines: readonly Line[], axis: Axis, range: Range, format: Format): string {
  const [from, to] =
    axis === "step" ? [`step ${count(range[0])}`, count(range[1])] : range.map((x) => placeOf(axis, x));
  const parts = lines.slice(0, MAX_DESCRIBED).map((line) => {
    const name = lines.length > 1 ? `${line.name} ` : "";
    const values = valuesIn([line], range);
    const [first, last, finite] = [values[0], values.at(-1), rangeOf(values.filter(isNumber))];
    if (first === undefined || last === undefined) return `${name}no values`;
    const extremes = finite ? `, lowest ${format(finite[0])}, highest ${format(finite[1])}` : "";
    return `${name}first ${format(first)}, newest ${format(last)}${extremes}`;
  });
  if (lines.length > parts.length) parts.push(`and ${lines.length - parts.length} more`);
  return `${label} from ${from} to ${to}: ${parts.join("; ")}`;
}

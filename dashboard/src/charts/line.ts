// What a chart shows, and how it reads in words.

import { count, duration } from "@/model/format";
import { dateAndTime } from "@/model/times";

export type Range = readonly [low: number, high: number];
/** `resolution` is the least difference that should be seen. */
export type Format = (value: number, resolution?: number) => string;
/** What x is: a step, Unix milliseconds, or seconds since a start. */
export type Axis = "step" | "time" | "elapsed";

export interface Line {
  name: string;
  /** Ascending. Each line has its own. */
  x: readonly number[];
  /** null is a gap. NaN and infinities are gaps too, and marked at the edge of the chart. */
  y: readonly (number | null)[];
  /** Drawn over `y`, which then is faint. */
  smooth?: readonly (number | null)[];
  /** Its number in the palette; by default its place among the lines. */
  colour?: number;
}

export interface Mark {
  x: number;
  /** Where a band ends. */
  until?: number;
  kind: "failure" | "anomaly" | "rollback" | "skipped" | "checkpoint" | "chosen";
  /** Shown when the cursor is near. */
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

/** The values that lie in a range of x. */
export const valuesIn = (lines: readonly Line[], range: Range) =>
  lines.flatMap(({ x, y }) => y.filter((value, i): value is number => value !== null && isWithin(x[i] ?? NaN, range)));

/** How many of the ascending `xs` are less than `x`. */
export function countBelow(xs: readonly number[], x: number): number {
  let [low, high] = [0, xs.length];
  while (low < high) {
    const middle = (low + high) >> 1;
    if ((xs[middle] ?? x) < x) low = middle + 1;
    else high = middle;
  }
  return low;
}

/** The index of the nearest of the ascending `xs`; -1 if there are none. */
export function nearest(xs: readonly number[], x: number): number {
  const after = countBelow(xs, x);
  return (xs[after] ?? Infinity) - x < x - (xs[after - 1] ?? -Infinity) ? after : after - 1;
}

export function placeOf(axis: Axis, x: number): string {
  if (axis === "step") return `step ${count(x)}`;
  return axis === "time" ? dateAndTime(x) : duration(x);
}

const MAX_DESCRIBED = 8;

/** The text alternative of a chart. */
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

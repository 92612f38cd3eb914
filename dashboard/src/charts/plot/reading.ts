// What the cursor points at, and where keys take it.

import { countBelow, isWithin, type Line, nearest, type Range } from "../line";

export interface Reading {
  name: string;
  colour: number;
  x: number;
  y: number;
  smooth?: number | null;
}

/** The point of any line in the range that is nearest to `x`. */
export function snap(lines: readonly Line[], x: number, range: Range): number | null {
  const near = lines.flatMap(({ x: xs }) => xs.slice(Math.max(0, countBelow(xs, x) - 1), countBelow(xs, x) + 1));
  const candidates = near.filter((one) => isWithin(one, range)).sort((a, b) => a - b);
  return candidates[nearest(candidates, x)] ?? null;
}

/** The nearest value of each line. One that ends more than `slack` before `x`, or begins after it, has none. */
export function readingsAt(lines: readonly Line[], x: number, slack: number): Reading[] {
  return lines.flatMap((line, number) => {
    const i = nearest(line.x, x);
    const [at, y] = [line.x[i], line.y[i]];
    if (at === undefined || y == null) return [];
    if (x < (line.x[0] ?? x) - slack || x > (line.x.at(-1) ?? x) + slack) return [];
    return [{ name: line.name, colour: line.colour ?? number, x: at, y, smooth: line.smooth?.[i] }];
  });
}

/** Where a key moves the cursor; undefined for any other key. */
export function moved(key: string, lines: readonly Line[], x: number, range: Range): number | null | undefined {
  const [low, high] = range;
  if (key === "Home" || key === "End") return snap(lines, key === "Home" ? low : high, range);
  if (key === "PageUp" || key === "PageDown") {
    const aim = x + ((key === "PageUp" ? 1 : -1) * (high - low)) / 10;
    return snap(lines, Math.max(low, Math.min(high, aim)), range);
  }
  const forward = key === "ArrowRight" || key === "ArrowUp";
  if (!forward && key !== "ArrowLeft" && key !== "ArrowDown") return undefined;
  const neighbours = lines.flatMap(
    (line) => (forward ? line.x.find((at) => at > x) : line.x.findLast((at) => at < x)) ?? [],
  );
  const next = forward ? Math.min(...neighbours) : Math.max(...neighbours);
  return isWithin(next, range) ? next : x;
}

/** A range that is `factor` times as long, in which `x` keeps its place. */
export const zoomed = ([low, high]: Range, x: number, factor: number): Range => [
  x - (x - low) * factor,
  x + (high - x) * factor,
];

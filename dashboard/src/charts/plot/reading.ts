// Finds the values under the cursor, and moves the cursor by keyboard.

import { countBelow, isWithin, type Line, nearest, type Range } from "../line";

export interface Reading {
  name: string;
  colour: number;
  x: number;
  y: number;
  smooth?: number | null;
}

/** Return the x of the point nearest to `x` on any line within `range`, or null if there is none. */
export function snap(lines: readonly Line[], x: number, range: Range): number | null {
  const near = lines.flatMap(({ x: xs }) => xs.slice(Math.max(0, countBelow(xs, x) - 1), countBelow(xs, x) + 1));
  const candidates = near.filter((one) => isWithin(one, range)).sort((a, b) => a - b);
  return candidates[nearest(candidates, x)] ?? null;
}

/** Return each line's value nearest to `x`. Skip a line if `x` is more than `slack` beyond either of its ends. */
export function readingsAt(lines: readonly Line[], x: number, slack: number): Reading[] {
  return lines.flatMap((line, number) => {
    const i = nearest(line.x, x);
    const [at, y] = [line.x[i], line.y[i]];
    if (at === undefined || y == null) return [];
    if (x < (line.x[0] ?? x) - slack || x > (line.x.at(-1) ?? x) + slack) return [];
    return [{ name: line.name, colour: line.colour ?? number, x: at, y, smooth: line.smooth?.[i] }];
  });
}

/** Return the cursor's x after a key press, or undefined if the key is not a navigation key. */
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

/** Return the range scaled by `factor` around `x`, which keeps its position on screen. */
export const zoomed = ([low, high]: Range, x: number, factor: number): Range => [
  x - (x - low) * factor,
  x + (high - x) * factor,
];

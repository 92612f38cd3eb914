// Axis scales and ticks that handle extremes: a diverging loss reaches 1e308, a converged one varies in the 10th digit.

import type { Format, Range } from "./line";

export interface Scale {
  /** Return a value's position on the axis, from 0 at the low end to 1 at the high end. */
  at(value: number): number;
  ticks: number[];
}

const MARGIN = 0.06;
/** The relative difference below which values are drawn as equal. */
const LEAST_SPAN = 1e-12;

const finite = (value: number) => Math.max(-Number.MAX_VALUE, Math.min(Number.MAX_VALUE, value));

/** Return at most `wanted` + 1 evenly spaced round numbers within a range. */
export function roundTicks([low, high]: Range, wanted: number): number[] {
  const rough = high / wanted - low / wanted;
  const power = 10 ** Math.floor(Math.log10(rough));
  const step = power * ([1, 2, 5].find((factor) => factor * power >= rough) ?? 10);
  const first = Math.ceil(low / step);
  // Multiply instead of adding repeatedly: a step may be too small to change a large value.
  const ticks = Array.from({ length: wanted + 1 }, (_, i) => Number(((first + i) * step).toPrecision(15)));
  return ticks.filter((tick) => tick <= high);
}

/** Return a linear scale with a margin at each end, except at `min` and `max`. Values beyond those extend the scale. */
export function linearScale([least, most]: Range, wanted: number, min?: number, max?: number): Scale {
  const [from, to] = [Math.min(least, min ?? least), Math.max(most, max ?? most)];
  const isFlat = to - from <= Math.max(Math.abs(to) * LEAST_SPAN, 1e-300);
  const room = isFlat ? Math.max(Math.abs(to) * 0.1, 1e-300) + Number(to === 0) : to * MARGIN - from * MARGIN;
  const low = from === min ? from : Math.max(from >= 0 ? 0 : -Number.MAX_VALUE, from - room);
  const high = to === max && to > low ? to : finite(to + room);
  return { at: (value) => (value / 2 - low / 2) / (high / 2 - low / 2), ticks: roundTicks([low, high], wanted) };
}

/** Return a logarithmic scale for a range of positive values. */
export function logScale([least, most]: Range, wanted: number): Scale {
  const span = Math.log10(most) - Math.log10(least);
  const room = span > LEAST_SPAN ? span * MARGIN : 0.5;
  const [low, high] = [Math.log10(least) - room, Math.log10(most) + room];
  const at = (value: number) => (Math.log10(value) - low) / (high - low);
  if (high - low < 1) return { at, ticks: roundTicks([10 ** low, finite(10 ** high)], wanted) };
  const stride = Math.ceil((high - low) / (wanted + 1));
  const factors = 3 * (high - low) <= wanted + 2 ? [1, 2, 5] : 2 * (high - low) <= wanted + 2 ? [1, 3] : [1];
  const ticks = [];
  for (let power = Math.floor(low / stride) * stride; power <= high; power += stride) {
    ticks.push(...factors.map((factor) => Number(`${factor}e${power}`)));
  }
  return { at, ticks: ticks.filter((tick) => at(tick) >= 0 && at(tick) <= 1) };
}

/** Format the ticks, or print all their digits if `format` would give two of them the same label. */
export function tickLabels(ticks: readonly number[], format: Format): string[] {
  const labels = ticks.map((tick) => format(tick));
  return new Set(labels).size === labels.length ? labels : ticks.map(String);
}

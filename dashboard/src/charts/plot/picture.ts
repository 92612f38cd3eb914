// Computes a chart's range, scale, labels and margins from its lines.

import { type Axis, type Format, isNumber, type Line, type Mark, type Range, rangeOf, valuesIn } from "../line";
import { linearScale, logScale, type Scale, tickLabels } from "../scale";

/** The margins around the plot area, in pixels. The left margin depends on the labels. */
export const MARGINS = { top: 10, right: 28, bottom: 26 };
const PIXELS_PER_TICK = 34;
const LABEL = { least: 46, perCharacter: 7, gap: 12 };

export interface Drawing {
  lines: readonly Line[];
  axis: Axis;
  format: Format;
  height: number;
  marks: readonly Mark[];
  log?: boolean;
  /** The ends of the value axis, such as 0 and a capacity. Values beyond them are still shown. */
  min?: number;
  max?: number;
  /** The palette index of the highlighted line. */
  highlight?: number | null;
  /** Whether the cursor shows the line's name with each value; by default only for several lines. */
  named?: boolean;
}

export interface Picture extends Drawing {
  range: Range;
  scale: Scale;
  labels: string[];
  left: number;
  /** Format a value for the cursor, with enough digits to distinguish values that are drawn a pixel apart. */
  read(value: number): string;
}

export const isDrawable = (value: unknown, log = false): value is number => isNumber(value) && (!log || value > 0);

export function pictureOf(drawing: Drawing, [from, to]: Range): Picture {
  const { lines, log, height, min, max, format, axis } = drawing;
  const room = from < to ? 0 : axis === "time" ? 1000 : 1;
  const range: Range = [Math.max(Math.min(0, from), from - room), to + room];
  const values = rangeOf(valuesIn(lines, range).filter((value) => isDrawable(value, log)));
  const wanted = Math.max(3, Math.floor((height - MARGINS.top - MARGINS.bottom) / PIXELS_PER_TICK) + 1);
  const whole = log ? logScale(values ?? [1, 1], wanted) : linearScale(values ?? [0, 0], wanted, min, max);
  const scale = values ? whole : { ...whole, ticks: [] };
  const labels = tickLabels(scale.ticks, format);
  const left = Math.max(LABEL.least, ...labels.map((label) => label.length * LABEL.perCharacter + LABEL.gap));
  const perPixel = values ? values[1] / height - values[0] / height : 0;
  return { ...drawing, range, scale, labels, left, read: (value) => format(value, perPixel) };
}

/** Return the position of `x` in a range, from 0 at the left edge to 1 at the right. */
export const shareOf = (x: number, [low, high]: Range) => (x - low) / (high - low);

// An axis for the values that runs have in one parameter or metric.

import { isNumber, rangeOf } from "@/charts/line";
import { linearScale, logScale, tickLabels } from "@/charts/scale";
import { figure } from "@/model/format";
import { inNaturalOrder } from "@/model/text";
import type { Value } from "../runs";

export interface ValueAxis {
  kind: "linear" | "log" | "categories";
  /** Return a value's position on the axis, from 0 to 1. Every value has one, so that no run vanishes from a plot. */
  at(value: Value): number;
  ticks: { at: number; label: string }[];
}

const TICKS = 5;
/** The fraction of an axis reserved for each of "none", NaN and the infinities. */
const SLOT = 0.09;
const LEAST_LOG_RATIO = 16;

/** Format a value as a label. Parameters are never rounded. */
export const wordFor = (value: Value) =>
  value === null ? "none" : typeof value === "number" && !isNumber(value) ? figure(value) : String(value);

/** Return whether a log scale suits the values: a linear one would crowd 1e-5, 1e-4 and 1e-3 at its low end. */
function suitsLog(distinct: readonly number[]): boolean {
  const [low, high] = rangeOf(distinct) ?? [0, 0];
  if (low <= 0 || high / low < LEAST_LOG_RATIO || distinct.length < 3) return false;
  const median = distinct.toSorted((a, b) => a - b)[Math.floor((distinct.length - 1) / 2)] ?? high;
  return median < low + (high - low) / 4;
}

function categories(distinct: readonly Value[]): ValueAxis {
  const sorted = distinct.toSorted(
    (a, b) => Number(b === null) - Number(a === null) || inNaturalOrder(wordFor(a), wordFor(b)),
  );
  const places = new Map(sorted.map((value, i) => [value, (i + 0.5) / sorted.length]));
  return {
    kind: "categories",
    at: (value) => places.get(value) ?? 0,
    ticks: [...places].map(([value, at]) => ({ at, label: wordFor(value) })),
  };
}

export function axisOf(values: readonly Value[]): ValueAxis {
  const distinct = [...new Set(values)];
  const numbers = distinct.filter(isNumber);
  const range = rangeOf(numbers);
  if (!range || distinct.some((value) => value !== null && typeof value !== "number")) return categories(distinct);

  const log = suitsLog(numbers);
  const scale = log ? logScale(range, TICKS) : linearScale(range, TICKS);
  const below = [null, -Infinity].filter((odd) => distinct.includes(odd));
  const above = [Infinity, NaN].filter((odd) => distinct.includes(odd));
  const slots = new Map<Value, number>([
    ...below.map((odd, i) => [odd, i * SLOT] as const),
    ...above.map((odd, i) => [odd, 1 - (above.length - 1 - i) * SLOT] as const),
  ]);
  const [start, length] = [below.length * SLOT, 1 - slots.size * SLOT];
  const at = (value: Value) => slots.get(value) ?? start + length * scale.at(Number(value));
  // The few values of a sweep are its best ticks, if their labels have room.
  const few = numbers.toSorted((a, b) => a - b);
  const haveRoom =
    few.length <= TICKS + 1 && few.every((value, i) => !i || at(value) - at(few[i - 1] ?? value) >= SLOT);
  const ticks = haveRoom
    ? few
    : scale.ticks.filter((tick) => isNumber(tick) && (Number.isInteger(tick) || !numbers.every(Number.isInteger)));
  const labels = tickLabels(ticks, figure);
  return {
    kind: log ? "log" : "linear",
    at,
    ticks: [
      ...ticks.map((tick, i) => ({ at: at(tick), label: labels[i] ?? "" })),
      ...[...slots].map(([odd, place]) => ({ at: place, label: wordFor(odd) })),
    ],
  };
}

/** Shorten text to `most` characters by cutting out the middle, since similar values often differ at the end. */
export function shortened(text: string, most: number): string {
  const characters = [...text];
  if (characters.length <= most) return text;
  const head = Math.floor((most - 1) / 2);
  return `${characters.slice(0, head).join("")}…${characters.slice(head + 1 - most).join("")}`;
}

import { count } from "@/model/format";
import type { Axis, Range } from "../line";
import { roundTicks } from "../scale";

const PIXELS_PER_TICK = 64;
const COMPACT = new Intl.NumberFormat("en-US", { notation: "compact", maximumSignificantDigits: 12 });
const UNITS = [
  ["d", 86_400],
  ["h", 3600],
  ["min", 60],
] as const;

/** Return the ticks and labels for an x axis of steps or of elapsed time. */
export function xTicks(axis: Axis, [low, high]: Range, width: number): { ticks: number[]; labels: string[] } {
  const wanted = Math.max(2, Math.floor(width / PIXELS_PER_TICK));
  if (axis === "step") {
    const ticks = roundTicks([low, high], wanted).filter(Number.isInteger);
    const isRound = high >= 10_000 && ticks.every((tick) => tick % 1000 === 0);
    return { ticks, labels: ticks.map((tick) => (isRound ? COMPACT.format(tick) : count(tick))) };
  }
  const [unit, seconds] = UNITS.find(([, length]) => high - low >= 3 * length) ?? ["s", 1];
  const ticks = roundTicks([low / seconds, high / seconds], wanted);
  return { ticks: ticks.map((tick) => tick * seconds), labels: ticks.map((tick) => `${tick} ${unit}`) };
}

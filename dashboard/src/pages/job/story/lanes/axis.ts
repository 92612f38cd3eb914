// The timeline's time axis: visible range, zoom and ticks. Times are Unix milliseconds.

import { monthAndDay, timeFormat } from "@/model/times";
import type { Period } from "../past";

export interface Span {
  from: number;
  to: number;
}

const LEAST_MS = 20;
/** The most of the axis that the first queue wait may take. A longer wait is omitted, or it would squeeze the run. */
const MOST_QUEUE_SHARE = 0.2;
const [SECOND, MINUTE, HOUR, DAY] = [1000, 60_000, 3_600_000, 86_400_000];
const STEPS = [
  ...[5, 10, 20, 50, 100, 200, 500],
  ...[SECOND, MINUTE].flatMap((unit) => [1, 2, 5, 10, 15, 30].map((n) => n * unit)),
  ...[1, 2, 3, 6, 12].map((n) => n * HOUR),
  ...[1, 2, 7, 14, 28, 91, 364].map((n) => n * DAY),
];

export function wholeOf(periods: readonly Period[], end: number): Span {
  const [first, second] = periods.slice(0, 2).map((period) => Date.parse(period.began_at));
  const from = first ?? end;
  const isLongQueue = periods[0]?.part === "queued" && second && second - from > MOST_QUEUE_SHARE * (end - from);
  const begin = isLongQueue ? second : from;
  return { from: begin, to: Math.max(end, begin + LEAST_MS) };
}

/** Clip `asked` to `whole`. Return null if the result is empty or all of `whole`. */
export function within(whole: Span, asked: Span): Span | null {
  const [from, to] = [Math.max(whole.from, asked.from), Math.min(whole.to, asked.to)];
  const isPart = from < to && (from > whole.from || to < whole.to);
  return isPart ? { from: Math.round(from), to: Math.round(Math.max(to, from + LEAST_MS)) } : null;
}

/** Return the span between two times, with a margin on both sides. */
export function around(from: number, to: number): Span {
  const margin = Math.round(Math.max((to - from) / 2, 10 * LEAST_MS));
  return { from: from - margin, to: to + margin };
}

/** Zoom and pan a span: multiply its length by `scale` and move it by `shift` lengths, as far as `whole` allows. */
export function moved(whole: Span, { from, to }: Span, scale: number, shift: number): Span {
  const length = (to - from) * scale;
  const wanted = (from + to - length) / 2 + shift * length;
  const begin = Math.max(whole.from, Math.min(wanted, whole.to - length));
  return { from: begin, to: begin + length };
}

export const overlaps = (span: Span, other: Span) => other.to > span.from && other.from < span.to;
export const holds = (span: Span, at: number) => at >= span.from && at <= span.to;

export const shareOf = (span: Span, time: number) => (time - span.from) / (span.to - span.from);

/** Return axis ticks at round local times, spaced so that at most `most` intervals fit into the span. */
export function ticksOf(span: Span, most: number): { at: number; label: string }[] {
  const length = span.to - span.from;
  const step = STEPS.find((one) => length / one <= most) ?? length;
  const offset = (time: number) => new Date(time).getTimezoneOffset() * MINUTE;
  const time: Intl.DateTimeFormatOptions = { hour: "2-digit", minute: "2-digit" };
  if (step < MINUTE) time.second = "2-digit";
  if (step < SECOND) time.fractionalSecondDigits = step < 100 ? 3 : 1;
  const ofTime = timeFormat(time);
  const ticks = [];
  const first = Math.ceil((span.from - offset(span.from)) / step) * step;
  for (let local = first; local + offset(span.from) <= span.to; local += step) {
    // Steps of hours and days stay round when daylight saving time begins or ends.
    const at = local + offset(step > HOUR ? local + offset(span.from) : span.from);
    ticks.push({ at, label: (local % DAY === 0 ? monthAndDay : ofTime)(at) });
  }
  return ticks;
}

/** Group items sorted by time, so that the markers of any two groups are at least `gap` apart. */
export function clustered<T extends { at: number }>(items: readonly T[], gap: number): [T, ...T[]][] {
  const groups: [T, ...T[]][] = [];
  for (const item of items) {
    const last = groups.at(-1);
    if (last && item.at - last[0].at < gap) last.push(item);
    else groups.push([item]);
  }
  return groups;
}

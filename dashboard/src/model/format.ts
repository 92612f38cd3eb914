// Formats numbers and durations for display.

import { now } from "./clock";
import type { Instant } from "./times";

type Maybe = number | null | undefined;

const NONE = "–";
const WHOLE = new Intl.NumberFormat("en-US", { maximumFractionDigits: 0 });
const TENTHS = new Intl.NumberFormat("en-US", { maximumFractionDigits: 1 });
const SIGNIFICANT = new Intl.NumberFormat("en-US", { maximumSignificantDigits: 4 });
/** The most significant digits to show. Differences beyond them are rounding errors. */
const MOST_DIGITS = 12;

export const count = (n: Maybe) => (n == null ? NONE : WHOLE.format(n));

/** Format a metric value with a few digits, or with enough to distinguish values that differ by `resolution`. */
export function figure(value: Maybe, resolution = 0): string {
  if (value == null) return NONE;
  if (Number.isNaN(value)) return "NaN";
  if (!Number.isFinite(value)) return value > 0 ? "∞" : "−∞";
  const size = Math.abs(value);
  const needed = Math.floor(Math.log10(size)) - Math.floor(Math.log10(resolution)) + 1;
  const digits = needed <= MOST_DIGITS ? needed : 0;
  if (value !== 0 && (size < 0.001 || size >= 1e6))
    return Number(value.toPrecision(Math.max(3, digits))).toExponential();
  if (digits > 4 && resolution < 1) return value.toLocaleString("en-US", { maximumSignificantDigits: digits });
  return (size >= 1000 ? WHOLE : size >= 100 ? TENTHS : SIGNIFICANT).format(value);
}

/** Format a fraction from 0 to 1 as a percentage. */
export const percent = (share: Maybe) => (share == null ? NONE : `${TENTHS.format(100 * share)} %`);

export function duration(seconds: Maybe): string {
  if (seconds == null) return NONE;
  if (seconds < 0.9995) return `${Math.round(seconds * 1000)} ms`;
  if (seconds < 59.5) return `${seconds.toFixed(seconds < 9.95 ? 1 : 0)} s`;
  const whole = Math.round(seconds); // round first, to avoid "1 min 60 s"
  const minutes = Math.floor(whole / 60);
  if (minutes < 60) return `${minutes} min ${whole % 60} s`;
  return minutes < 2880 ? `${Math.floor(minutes / 60)} h ${minutes % 60} min` : `${Math.floor(minutes / 1440)} days`;
}

export function bytes(size: Maybe): string {
  if (size == null) return NONE;
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let [n, i] = [size, 0];
  for (; n >= (i ? 1023.5 : 1024) && i < units.length - 1; i++) n /= 1024;
  return `${n.toFixed(i && n < 100 ? 1 : 0)} ${units[i]}`;
}

export const capital = (text: string) => text.charAt(0).toUpperCase() + text.slice(1);

export const plural = (n: number, noun: string) => `${count(n)} ${noun}${n === 1 ? "" : "s"}`;

/** Join the truthy parts with " · ". */
export const joined = (...parts: (string | number | false | null | undefined)[]) => parts.filter(Boolean).join(" · ");

/** Format how long ago `time` was, in a single unit so that a table column stays narrow and rarely changes. */
export function ago(time: Instant): string {
  const seconds = (now() - new Date(time).getTime()) / 1000;
  if (seconds < 10) return "just now";
  if (seconds < 120) return `${Math.floor(seconds)} s ago`;
  if (seconds < 7200) return `${Math.floor(seconds / 60)} min ago`;
  return seconds < 172_800 ? `${Math.floor(seconds / 3600)} h ago` : `${Math.floor(seconds / 86_400)} days ago`;
}

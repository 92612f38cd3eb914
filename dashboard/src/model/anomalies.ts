// Display text for anomalies: failures that crash nothing, such as a loss spike.

import type { Schema } from "@/api/client";
import { count } from "./format";

const TITLES: Partial<Record<Schema["FailureKind"], string>> = {
  corrupt_state: "Damaged state",
  not_finite: "Not finite",
  miscalculation: "Miscalculation",
  spike: "Loss spike",
  slow_host: "Slow host",
  heavy_data: "Heavy data",
  slow_rank: "Slow rank",
  replicas_differ: "Replicas differ",
  same_batches: "Same batches",
  same_order: "Same order",
  skipped_updates: "Skipped updates",
  other_rounding: "Other rounding",
};
const MOST_RANGES = 6;

/** Return the title of an anomaly, or undefined for other kinds of failure, such as a crash. */
export const anomalyTitle = (kind: Schema["FailureKind"]) => TITLES[kind];

/** Format `[first, last]` step ranges as text, such as "steps 4, 10 to 12". */
export function stepsInWords(ranges: readonly (readonly number[])[]): string {
  const words = ranges.map(([first, last]) => (first === last ? count(first) : `${count(first)} to ${count(last)}`));
  const more = words.length > MOST_RANGES ? `, and ${count(words.length - MOST_RANGES)} more` : "";
  const isOne = ranges.length === 1 && ranges[0]?.[0] === ranges[0]?.[1];
  return `${isOne ? "step" : "steps"} ${words.slice(0, MOST_RANGES).join(", ")}${more}`;
}

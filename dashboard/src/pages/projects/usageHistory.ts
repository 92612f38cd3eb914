// The usage of projects by day, for a chart, a table and a CSV file.

import type { Schema } from "@/api/client";
import type { Cell } from "@/model/csv";

export type History = Schema["UsageHistory"];
export type Resource = "slot" | "gpu";

const HOUR_S = 3600;
/** The most lines in the usage chart. More could not be told apart. */
const MAX_LINES = 6;

export interface Use {
  name: string;
  /** The hours used on each day. */
  hours: number[];
  total: number;
}

export const sum = (values: readonly number[]) => values.reduce((a, b) => a + b, 0);

const use = (name: string, hours: number[]): Use => ({ name, hours, total: sum(hours) });

/** Return the usage of each project that has used the resource, largest first. */
export const usesOf = ({ projects }: History, resource: Resource): Use[] =>
  projects
    .map((one) =>
      use(
        one.project,
        one[`${resource}_seconds`].map((seconds) => seconds / HOUR_S),
      ),
    )
    .filter(({ total }) => total > 0)
    .sort((a, b) => b.total - a.total);

/** Merge the smallest projects into one "others" entry if there are more than MAX_LINES. */
export function fewest(uses: readonly Use[]): readonly Use[] {
  if (uses.length <= MAX_LINES) return uses;
  const rest = uses.slice(MAX_LINES - 1);
  const hours = (rest[0]?.hours ?? []).map((_, day) => sum(rest.map((one) => one.hours[day] ?? 0)));
  return [...uses.slice(0, MAX_LINES - 1), use(`${rest.length} others`, hours)];
}

export const csvOf = ({ days, projects }: History): Cell[][] => [
  ["day (UTC)", "project", "slot_seconds", "gpu_seconds"],
  ...days.flatMap((day, i) => projects.map((one) => [day, one.project, one.slot_seconds[i], one.gpu_seconds[i]])),
];

// Groups runs by the value of a field, and computes the mean and range of their numeric columns.

import type { Schema } from "@/api/client";
import { standing } from "@/model/statuses";
import type { Recording } from "../recording";
import { byValue, type Field, parseFields, type Value } from "./language";
import { allowOnly, pageOf } from "./query";
import { SEARCH, selected } from "./runs";

type Run = Schema["RunView"];
type Group = [value: Value | null, runs: Run[]];

export function groups(recording: Recording, query: URLSearchParams): Schema["RunGroupList"] {
  allowOnly(query, ...SEARCH, "by");
  const by = query.get("by") || "group";
  const [field] = parseFields(by, "by");
  const valueIn = (run: Run) => field?.of(run) ?? null;
  const runs = selected(recording, query);
  const all = [...new Set(runs.map(valueIn))].map(
    (value): Group => [value, runs.filter((run) => valueIn(run) === value)],
  );
  for (const order of parseFields(query.get("sort") ?? "", "sort").reverse()) {
    const place = ([value, members]: Group) =>
      order.key === field?.key ? value : (aggregate(members, order)?.mean ?? null);
    all.sort((a, b) => byValue(place(a), place(b), order.sign));
  }
  const columns = parseFields(query.get("columns") ?? "", "columns");
  const shown = pageOf(all, query).items.map(([value, members]) => {
    const statuses = members.map(standing);
    return {
      value,
      filter: `${by} ${value === null ? "is null" : `= ${spelled(value)}`}`,
      runs: members.length,
      statuses: Object.fromEntries(statuses.map((one) => [one, statuses.filter((other) => other === one).length])),
      aggregates: columns.map((column) => aggregate(members, column)),
    };
  });
  return { groups: shown, total: all.length, runs: runs.length };
}

const spelled = (value: Value) => (typeof value === "string" ? `'${value.replaceAll("'", "''")}'` : String(value));

function aggregate(runs: readonly Run[], field: Field): Schema["Aggregate"] | null {
  const numbers = runs.map(field.of).filter((value) => typeof value === "number");
  if (numbers.length === 0 || field.isTime) return null;
  const [min, max] = [Math.min(...numbers), Math.max(...numbers)];
  const mean = min === max ? min : numbers.reduce((sum, one) => sum + one) / numbers.length;
  const stdev =
    numbers.length > 1 ? Math.hypot(...numbers.map((one) => one - mean)) / Math.sqrt(numbers.length - 1) : null;
  return { runs: numbers.length, not_finite: 0, min, mean, max, stdev };
}

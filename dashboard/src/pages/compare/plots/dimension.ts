import { figure } from "@/model/format";
import type { Run, Value } from "../runs";
import { axisOf, type ValueAxis, wordFor } from "./axis";

/** A parameter or metric on an axis. */
export interface Dimension {
  /** The field name used in the URL and in filters, such as `params.lr` or `metrics.loss`. */
  id: string;
  title: string;
  axis: ValueAxis;
  placeOf(run: Run): number;
  /** Return the dimension's title with the run's value, such as "lr 0.1". */
  reading(run: Run): string;
}

export const isMetric = (id: string) => id.startsWith("metrics.");

export const nameOf = (id: string) => id.slice(id.indexOf(".") + 1);

export function dimensionOf(id: string, title: string, runs: readonly Run[], valueIn: (run: Run) => Value): Dimension {
  const values = new Map(runs.map((run) => [run, valueIn(run)]));
  const axis = axisOf([...values.values()]);
  const word = (value: Value) => (isMetric(id) && typeof value === "number" ? figure(value) : wordFor(value));
  return {
    id,
    title: axis.kind === "log" ? `${title} (log)` : title,
    axis,
    placeOf: (run) => axis.at(values.get(run) ?? null),
    reading: (run) => `${title} ${word(values.get(run) ?? null)}`,
  };
}

export const readingOf = (run: Run, dimensions: readonly Dimension[]) =>
  `${run.label}: ${dimensions.map((one) => one.reading(run)).join(", ")}`;

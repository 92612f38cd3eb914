import type { Schema } from "@/api/client";
import { type Cell, parameterCell } from "@/model/csv";
import { metricsOf } from "@/model/metrics";
import { standing } from "@/model/statuses";

export type Value = string | number | boolean | null;

export type Run = Schema["RunView"] & {
  /** The run's position in the comparison, which is also its index in the colour palette. */
  index: number;
  label: string;
};

const ID_CHARACTERS = 6;

/** Return each run's name, followed by the end of its job id if another run has the same name. */
export const labelsOf = (runs: readonly { name: string; job_id: string }[]) =>
  runs.map(({ name, job_id }) =>
    runs.filter((other) => other.name === name).length > 1 ? `${name} ${job_id.slice(-ID_CHARACTERS)}` : name,
  );

export function runsOf(runs: readonly Schema["RunView"][]): Run[] {
  const labels = labelsOf(runs);
  return runs.map((run, index) => ({ ...run, index, label: labels[index] ?? run.name }));
}

export function finalOf(values: Schema["RunMetric"] | null | undefined): number | null {
  return values ? (values.final ?? Number(values.not_finite.final ?? NaN)) : null;
}

/** Return the runs that tie for the metric's best value. */
export function bestAmong(metric: Schema["ComparedMetric"], runs: readonly Run[]): Run[] {
  const bestOf = (run: Run) => metric.runs[run.index]?.best;
  const best = Math[metric.best_is](...runs.flatMap((run) => bestOf(run) ?? []));
  return runs.filter((run) => bestOf(run) === best);
}

/** Sort runs by their best value of the metric, best first. Runs without a finite value come last. */
export function bestFirst(metric: Schema["ComparedMetric"], runs: readonly Run[]): Run[] {
  const sign = metric.best_is === "min" ? 1 : -1;
  const rankOf = (run: Run) => sign * (metric.runs[run.index]?.best ?? sign * Infinity);
  return runs.toSorted((a, b) => rankOf(a) - rankOf(b) || 0);
}

/** Return CSV rows: a header, then each run with all its parameters and the last value of each metric. */
export function tableOf(runs: readonly Run[], metrics: readonly string[]): Cell[][] {
  const params = [...new Set(runs.flatMap((run) => Object.keys(run.params)))].sort();
  const heading = ["job", "name", "project", "status", "steps", "duration_s"];
  const rows = runs.map((run) => {
    const [given, values] = [new Map(Object.entries(run.params)), metricsOf(run)];
    const facts = [run.job_id, run.name, run.project, standing(run), run.step, run.duration_s];
    return [
      ...facts,
      ...params.map((name) => parameterCell(given.get(name))),
      ...metrics.map((name) => values.get(name)),
    ];
  });
  return [
    [...heading, ...params.map((name) => `params.${name}`), ...metrics.map((name) => `metrics.${name}`)],
    ...rows,
  ];
}

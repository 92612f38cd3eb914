// Serves step ranges and run comparisons from the complete recorded curves. Only those of a report may be downsampled.

import type { Schema } from "@/api/client";
import { notRecorded, type Recording } from "../recording";
import { allowOnly, numberIn } from "./query";

type Series = Schema["SeriesView"];
type Comparison = Schema["Comparison"];
type Run = Schema["RunView"];

const MAX_COMPARED = 32;

const wholeOf = (recording: Recording, jobId: string) =>
  recording.read<Schema["MetricsView"]>(`/api/jobs/${jobId}/metrics?max_points=10000&times=true`);

function rangeOf(all: readonly Series[], name: string, from?: number | null, to?: number | null): Series {
  const series = all.find((one) => one.name === name) ?? { name, steps: [], values: [], total: 0 };
  const isIn = (step: number) => step >= (from ?? 0) && step <= (to ?? Number.POSITIVE_INFINITY);
  const cut = <T>(list: T[]) => list.filter((_, i) => isIn(series.steps[i] ?? -1));
  const steps = cut(series.steps);
  const [values, times, means] = [cut(series.values), cut(series.times ?? []), series.means && cut(series.means)];
  const total = steps.length && Math.ceil((series.total * steps.length) / series.steps.length);
  return { ...series, steps, values, times, means, total };
}

export function metrics(recording: Recording, query: URLSearchParams, jobId: string): Schema["MetricsView"] {
  allowOnly(query, "name", "from_step", "to_step", "max_points", "times");
  const whole = wholeOf(recording, jobId);
  const names = query.has("name") ? query.getAll("name") : whole.names;
  const [from, to] = [numberIn(query, "from_step"), numberIn(query, "to_step")];
  return { ...whole, series: names.map((name) => rangeOf(whole.series, name, from, to)) };
}

/** Compare runs by merging their recorded single-run comparisons, which hold each run's best values. */
export function compare(recording: Recording, wish: Schema["CompareRequest"]): Comparison {
  const known = recording.read<Schema["RunList"]>("/api/experiments").runs;
  const alone = wish.run_ids.map((id) => {
    const run = known.find(({ run_id, job_id }) => id === run_id || id === job_id);
    if (!run) throw notRecorded(`The run '${id}'`);
    return recording.read<Comparison>(`/api/experiments/compare?run=${run.job_id}`);
  });
  const runs = alone.flatMap((one) => one.runs);
  const metric_names = metricNames(runs);

  function compared(name: string): Schema["ComparedMetric"] {
    const found = alone.map((one) => one.metrics.find((metric) => metric.name === name));
    const best_is = found.find(Boolean)?.best_is ?? "min";
    if ((wish.best_is?.[name] ?? best_is) !== best_is) throw notRecorded("Another direction of a metric");
    const ofRuns = runs.map(({ job_id }, i) => {
      const result = found[i]?.runs[0];
      if (!result || wish.max_points === 0) return result ?? null;
      return { ...result, curve: rangeOf(wholeOf(recording, job_id).series, name, wish.from_step, wish.to_step) };
    });
    const sign = best_is === "min" ? 1 : -1;
    const [best] = ofRuns.filter((one) => one?.best != null).sort((a, b) => sign * ((a?.best ?? 0) - (b?.best ?? 0)));
    return { name, best_is, best_run: best?.run_id ?? null, runs: ofRuns };
  }

  const names = wish.metrics?.length ? wish.metrics : metric_names.slice(0, wish.max_metrics ?? MAX_COMPARED);
  return { runs, ...paramsOf(runs), metric_names, metrics: names.map(compared) };
}

/** Return the runs' metric names, the most common first. Among equally common names, losses come first. */
function metricNames(runs: readonly Run[]): string[] {
  const all = runs.flatMap((run) => Object.keys(run.metrics));
  const weight = (name: string) => 2 * all.filter((one) => one === name).length + Number(name.includes("loss"));
  return [...new Set(all)].sort().sort((a, b) => weight(b) - weight(a));
}

function paramsOf(runs: readonly Run[]): Pick<Comparison, "common_params" | "differing_params"> {
  const names = [...new Set(runs.flatMap((run) => Object.keys(run.params)))].sort();
  const rows = names.map((name) => [name, runs.map((run) => run.params[name] ?? null)] as const);
  const differing = new Map(rows.filter(([, row]) => new Set(row).size > 1));
  return {
    differing_params: Object.fromEntries(differing),
    common_params: Object.fromEntries(Object.entries(runs[0]?.params ?? {}).filter(([name]) => !differing.has(name))),
  };
}

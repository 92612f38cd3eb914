// The compare page's queries. Each requests only what is shown, since a best value costs as much as a whole curve.

import { useQuery } from "@tanstack/react-query";
import { useMemo } from "react";
import { dataOf, http, type Schema } from "@/api/client";
import { curveOf } from "@/charts/metrics/model/curve";
import { batched, type Source } from "@/charts/metrics/model/source";
import { mayReport, onBeat } from "@/charts/metrics/useCurves";
import { labelsOf } from "./runs";

export type Comparison = Schema["Comparison"];

/** The most runs and metrics that the API compares in one request. */
export const [MAX_RUNS, MAX_METRICS] = [32, 32];
const REFRESH_MS = 5000;

const compare = (body: Schema["CompareRequest"]) => dataOf(http.POST("/api/experiments/compare", { body }));

const refreshMs = (comparison: Comparison | undefined) => () => Boolean(comparison?.runs.some(mayReport)) && REFRESH_MS;

const idsOf = ({ runs }: Comparison) => runs.map((run) => run.job_id);

/** Query the given runs with their parameters and latest metric values. */
export function useComparison(ids: string[]) {
  return useQuery({
    queryKey: ["comparison", ids],
    queryFn: () => compare({ run_ids: ids, max_metrics: 0 }),
    refetchInterval: (query) => onBeat(refreshMs(query.state.data)).refetchInterval(query),
  });
}

/** Query each run's final and best values of `metrics`. */
export function useBests(comparison: Comparison, metrics: string[]) {
  const ids = idsOf(comparison);
  return useQuery({
    queryKey: ["bests", ids, metrics],
    queryFn: async () => (metrics.length ? (await compare({ run_ids: ids, metrics, max_points: 0 })).metrics : []),
    ...onBeat(refreshMs(comparison)),
  });
}

/** Return the charts' data source for the compared runs. A run's position in the URL decides its colour. */
export function useRunSource(comparison: Comparison): Source {
  const list = idsOf(comparison).join();
  const read = useMemo(
    () =>
      batched(async (names, { steps, points }) => {
        const [from_step, to_step] = steps ?? [];
        const { runs, metrics } = await compare({
          run_ids: list.split(","),
          metrics: names,
          max_points: points,
          from_step,
          to_step,
        });
        const labels = labelsOf(runs);
        const curvesOf = (metric: Schema["ComparedMetric"]) =>
          metric.runs.flatMap((run, i) =>
            run?.curve.total ? curveOf(run.curve, labels[i] ?? "", i, runs[i]?.started_at) : [],
          );
        return new Map(metrics.map((metric) => [metric.name, curvesOf(metric)]));
      }),
    [list],
  );
  return { key: ["compared", list], curves: comparison.runs.length, refreshMs: refreshMs(comparison), read };
}

// The queries behind one job's charts: metric names, curves and event markers.

import { useMemo } from "react";
import { api, dataOf, http } from "@/api/client";
import { ofJob } from "@/api/jobs";
import { POLL_MS } from "@/api/queries";
import { curveOf } from "@/charts/metrics/model/curve";
import { batched, type Source } from "@/charts/metrics/model/source";
import type { Moment } from "@/charts/metrics/setting";
import { mayReport, onBeat } from "@/charts/metrics/useCurves";
import { count } from "@/model/format";
import type { Job } from "../job";
import { ofIncident, ofSkipped } from "./moments";

const refreshMs = (job: Job) => () => mayReport(job) && POLL_MS;

/** Query the names of the job's metrics, and the ranks that report any. */
export function useCatalogue(job: Job) {
  // Without a name, the response would have series of 64 metrics.
  const params = { ...ofJob(job).params, query: { name: ["loss"], max_points: 1 } };
  return api.useQuery("get", "/api/jobs/{job_id}/metrics", { params }, onBeat(refreshMs(job)));
}

export const whyNoCurve = (job: Job) =>
  mayReport(job)
    ? "The curves appear with the first step."
    : "There is no curve to show: this job has no recorded metrics.";

/** Return the charts' data source for a job. Each of `ranks` that has the metric gets a curve, coloured by index. */
export function useJobSource(job: Job, ranks: readonly number[]): Source {
  const { job_id, started_at } = job;
  const read = useMemo(
    () =>
      batched(async (name, { steps, points }) => {
        const query = {
          name,
          rank: [...ranks],
          from_step: steps?.[0],
          to_step: steps?.[1],
          max_points: points,
          times: true,
        };
        const { series } = await dataOf(
          http.GET("/api/jobs/{job_id}/metrics", { params: { path: { job_id }, query } }),
        );
        const curvesOf = (metric: string) =>
          series
            .filter((one) => one.name === metric && one.total)
            .map((one) =>
              one.rank == null
                ? curveOf(one, metric, 0, started_at)
                : curveOf(one, `rank ${one.rank}`, ranks.indexOf(one.rank), started_at),
            );
        return new Map(name.map((metric) => [metric, curvesOf(metric)]));
      }),
    [job_id, started_at, ranks],
  );
  return { key: [job_id, ranks], curves: ranks.length || 1, refreshMs: refreshMs(job), read };
}

/** Return the chart markers for the job's incidents, skipped batches and checkpoints. */
export function useMoments(job: Job): Moment[] {
  const options = onBeat(refreshMs(job));
  const incidents = api.useQuery("get", "/api/jobs/{job_id}/incidents", ofJob(job), options).data?.incidents ?? [];
  const saved = api.useQuery("get", "/api/jobs/{job_id}/checkpoints", ofJob(job), options).data?.checkpoints ?? [];
  return [
    ...incidents.flatMap(ofIncident),
    ...(job.skipped_steps ?? []).map(ofSkipped),
    ...saved.map<Moment>(({ step, committed_at }) => ({
      kind: "checkpoint",
      step,
      time: Date.parse(committed_at),
      text: `Checkpoint of step ${count(step)}`,
    })),
  ];
}

// What the node knows of a job's past.

import { keepPreviousData, useQuery } from "@tanstack/react-query";
import { dataOf, http, type Schema } from "@/api/client";
import { ofJob } from "@/api/jobs";
import { useLeader } from "@/api/leader";
import { every } from "@/api/queries";
import { isDone } from "@/model/statuses";
import type { Job } from "../job";

/** `wentOn`: an anomaly that ended no generation. The node lists those only among the incidents. */
export type Failure = Schema["FailureView"] & { wentOn?: true };
export type Timeline = Omit<Schema["TimelineView"], "failures"> & { failures: Failure[] };
export type Period = Schema["PeriodView"];
export type Incident = Schema["IncidentView"];

/** Goodput changes with time alone. */
const GOODPUT_MS = 5000;
/** Each change of the job has its own key, and the one before is of no further use. */
const UNTIL_NEXT_CHANGE = { placeholderData: keepPreviousData, gcTime: 5000 };

/** `isOld`: the job may have gone on. A node without a leader would only prolong what it last knew, so it is not asked. */
export function useTimeline(job: Job) {
  const hasNoLeader = useLeader()?.leader === null;
  const { data, error } = useQuery({
    queryKey: ["timeline", job.job_id, job.changed_at, job.status],
    queryFn: () => dataOf(http.GET("/api/jobs/{job_id}/timeline", ofJob(job))),
    ...UNTIL_NEXT_CHANGE,
    ...every(isDone(job) || hasNoLeader ? false : GOODPUT_MS),
    refetchOnWindowFocus: !hasNoLeader,
  });
  return { data, error, isOld: !isDone(job) && (hasNoLeader || error !== null) };
}

export function useIncidents(job: Job) {
  return useQuery({
    queryKey: ["incidents", job.job_id, job.incidents, job.incidents && job.changed_at],
    queryFn: async (): Promise<Incident[]> =>
      job.incidents ? (await dataOf(http.GET("/api/jobs/{job_id}/incidents", ofJob(job)))).incidents : [],
    ...UNTIL_NEXT_CHANGE,
  });
}

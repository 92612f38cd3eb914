// Queries for a job's timeline and incidents.

import { keepPreviousData, useQuery } from "@tanstack/react-query";
import { dataOf, http, type Schema } from "@/api/client";
import { ofJob } from "@/api/jobs";
import { useLeader } from "@/api/leader";
import { every } from "@/api/queries";
import { isDone } from "@/model/statuses";
import type { Job } from "../job";

/** A failure on the timeline. `wentOn` marks an anomaly that ended no generation; the API lists it only as incident. */
export type Failure = Schema["FailureView"] & { wentOn?: true };
export type Timeline = Omit<Schema["TimelineView"], "failures"> & { failures: Failure[] };
export type Period = Schema["PeriodView"];
/** An incident without its raw clues, which the page shows only through the verdict. */
export type Incident = Omit<Schema["IncidentView"], "cause"> & { cause: Omit<Schema["Cause"], "clues"> };

/** The timeline's poll interval. Goodput changes over time even if the job does not. */
const GOODPUT_MS = 5000;
/** Cache options for queries whose key changes with the job: show the old data while loading, then discard it. */
const UNTIL_NEXT_CHANGE = { placeholderData: keepPreviousData, gcTime: 5000 };

/**
 * Query the job's timeline. `isOld` means that it may be stale.
 * Polling stops while the node has no leader, since the node would only extend the last state that it knew.
 */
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

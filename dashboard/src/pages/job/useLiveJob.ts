// Keeps a job's data up to date through its event stream, and by polling while no stream is open.

import type { QueryKey } from "@tanstack/react-query";
import { useEffect, useMemo, useState } from "react";
import { api, type Schema } from "@/api/client";
import { isFinal } from "@/api/errors";
import { ofJob } from "@/api/jobs";
import { every, POLL_MS, queryClient } from "@/api/queries";
import { useStream } from "@/api/stream";
import { isDone } from "@/model/statuses";
import { deadline } from "./deadline";
import { hasMovedOn, type Job, withResources } from "./job";

type Message = Schema["StateMessage" | "CheckpointMessage" | "ResourceMessage" | "EndMessage"];

const TYPES = ["state", "checkpoint", "resource"] as const;
/** The refetch delay after a state change. A recovery is a burst of changes, and one request covers them all. */
const AFTER_CHANGE_MS = 150;
/**
 * The refetch delay after a step.
 * The latest metrics are fetched with the job: a stream could send thousands a second.
 */
const AFTER_STEP_MS = 1500;

const keyOf = (jobId: string): QueryKey =>
  api.queryOptions("get", "/api/jobs/{job_id}", ofJob({ job_id: jobId })).queryKey;

export function useLiveJob(jobId: string) {
  const [isLive, setLive] = useState(false);
  const query = api.useQuery("get", "/api/jobs/{job_id}", ofJob({ job_id: jobId }), {
    refetchInterval: ({ state }) =>
      every(isLive || (state.data && isDone(state.data)) ? false : POLL_MS).refetchInterval({ state }),
  });
  const { data: job, refetch } = query;
  const reload = useMemo(
    () =>
      deadline(async () => {
        // Send one request at a time, so that a slow node can answer. One already in flight may miss the change.
        if (queryClient.isFetching({ queryKey: keyOf(jobId), exact: true })) await refetch({ cancelRefetch: false });
        await refetch({ cancelRefetch: false });
      }),
    [refetch, jobId],
  );
  useEffect(() => reload.cancel, [reload]);

  const isActive = job !== undefined && !isDone(job) && !isFinal(query.error);
  const stream = useStream<Message>(isActive ? `/api/jobs/${encodeURIComponent(jobId)}/stream` : null, {
    types: TYPES,
    onMessage(message) {
      if (message.type !== "resource") return reload.within(AFTER_CHANGE_MS);
      const known = queryClient.getQueryState<Job>(keyOf(jobId));
      if (!known?.data) return;
      // A response in flight may be older than this message, and would overwrite it.
      const isOutdated = known.fetchStatus !== "idle" || known.error || hasMovedOn(known.data, message);
      if (isOutdated && !document.hidden) reload.within(AFTER_STEP_MS);
      if (!known.error) queryClient.setQueryData<Job>(keyOf(jobId), withResources(known.data, message));
    },
  });
  if (isLive !== (stream === "live")) setLive(!isLive);
  return { query, stream };
}

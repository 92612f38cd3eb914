// Jobs that register, verify or prepare a dataset. Their ranks report the number of bytes read as their step.

import type { Schema } from "@/api/client";

const DATASET_PROGRAM = "python -P -m distroml.runtime.dataset_jobs";

export const isDatasetProgram = (script: unknown) => typeof script === "string" && script.startsWith(DATASET_PROGRAM);

/** Return whether this is a dataset job, whose task comes from a dataset command, not from its specification. */
export const worksOnDataset = (job: Schema["JobView"]) => isDatasetProgram(job.spec.script);

/** Return a job's progress in bytes, or null until its files are listed. `done` is null if no rank can report it. */
export function bytesRead({ metrics, status, workers }: Schema["JobView"]) {
  const total = metrics.total_bytes;
  if (!total) return null;
  const sum = workers.reduce((before, worker) => before + (worker.step ?? 0), 0);
  return { total, done: status === "COMPLETED" ? total : workers.length ? Math.min(sum, total) : null };
}

// Jobs that register, verify or prepare a dataset. The steps of their ranks count bytes.

import type { Schema } from "@/api/client";

const DATASET_PROGRAM = "python -P -m distroml.runtime.dataset_jobs";

export const isDatasetProgram = (script: unknown) => typeof script === "string" && script.startsWith(DATASET_PROGRAM);

/** Such a job has its orders from a dataset command, not from its specification. */
export const worksOnDataset = (job: Schema["JobView"]) => isDatasetProgram(job.spec.script);

/** Null until the files are listed. `done` is null if the job has no ranks that could tell. */
export function bytesRead({ metrics, status, workers }: Schema["JobView"]) {
  const total = metrics.total_bytes;
  if (!total) return null;
  const sum = workers.reduce((before, worker) => before + (worker.step ?? 0), 0);
  return { total, done: status === "COMPLETED" ? total : workers.length ? Math.min(sum, total) : null };
}

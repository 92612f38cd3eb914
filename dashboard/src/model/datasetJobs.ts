import type { Schema } from "@/api/client";

const DATASET_PROGRAM = "python -P -m distroml.runtime.dataset_jobs";

/** Such a job has its orders from a dataset command, not from its specification. */
export const worksOnDataset = (job: Schema["JobView"]) => job.spec.script?.startsWith(DATASET_PROGRAM) ?? false;

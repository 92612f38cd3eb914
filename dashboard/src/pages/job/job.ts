import type { Schema } from "@/api/client";

export type Job = Schema["JobView"];

/** The page keeps `job` current. */
export interface TabProps {
  job: Job;
}

/** The parameters of a request about one job. */
export const ofJob = ({ job_id }: { job_id: string }) => ({ params: { path: { job_id } } });

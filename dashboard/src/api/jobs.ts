import { http } from "./client";

type HasId = { job_id: string };

/** Return the path parameters for a request about one job. */
export const ofJob = ({ job_id }: HasId) => ({ params: { path: { job_id } } });

/** Cancel or remove a job. Without `only`, cancelling would remove a job that has ended meanwhile. */
export const deleteJob = ({ job_id }: HasId, only: "cancel" | "remove") =>
  http.DELETE("/api/jobs/{job_id}", { params: { path: { job_id }, query: { only } } });

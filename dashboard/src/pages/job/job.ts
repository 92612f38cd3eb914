import type { Schema } from "@/api/client";
import { IS_REPORT } from "@/model/setting";
import { isDone } from "@/model/statuses";

export type Job = Schema["JobView"];

/** The props of every tab of the job page, which keeps `job` up to date. */
export interface TabProps {
  job: Job;
}

/** Return whether the page will learn no more about a job: it has finished, or the page is a report. */
export const isSettled = (job: Job) => IS_REPORT || isDone(job);

type Resources = Pick<
  Schema["ResourceMessage"],
  "workers" | "step" | "total_steps" | "epoch" | "eta_s" | "reason" | "protection"
>;

/** Merge a resource message from the stream into the job. A finished job has no workers, and stays unchanged. */
export function withResources(job: Job, news: Resources): Job {
  const { workers, step, total_steps, epoch, eta_s, reason, protection = null } = news;
  return isDone(job)
    ? job
    : { ...job, workers, step, total_steps, epoch, eta_s, protection, reason: reason || job.reason };
}

/** Return whether the step or workers changed, in which case the job's metrics, generation etc. may be stale too. */
export function hasMovedOn(job: Pick<Job, "step" | "workers">, news: Pick<Resources, "step" | "workers">): boolean {
  const places = ({ workers }: typeof job) => workers.map(({ node, phase }) => `${node} ${phase}`).join();
  return news.step !== job.step || places(news) !== places(job);
}

// The actions on a job: when each is available, and what it does.

import { http } from "@/api/client";
import { deleteJob, ofJob } from "@/api/jobs";
import { worksOnDataset } from "@/model/datasetJobs";
import { goesOn, isDone, type JobStatus } from "@/model/statuses";
import type { Job } from "../job";

export interface JobAction {
  /** The text of the action's button. */
  label: string;
  title: string;
  confirm: string;
  danger?: boolean;
  /** Whether the action ends the run. No other is of use under `distroml-run`. */
  endsRun?: boolean;
  applies(job: Job): boolean;
  effect(job: Job): string;
  run(job: Job): Promise<unknown>;
}

const CAN_SAVE: JobStatus[] = ["STARTING", "RUNNING", "CHECKPOINTING", "RECOVERING"];

const named = (verb: string) => ({ label: verb, title: `${verb} this job?`, confirm: `${verb} job` });

function howItSaves(job: Job): string {
  if (!job.workers.length) return "It has no workers now, and keeps what it has saved.";
  if (job.spec.script) return "Its script is asked to end, and has some time to save.";
  return job.spec.checkpointing?.enabled === false
    ? "It was submitted without checkpoints."
    : "It saves a checkpoint at the next step.";
}

/** Return whether a new job can continue this finished one, from a script's files or an adapter's checkpoint. */
export const canResubmit = (job: Job) =>
  isDone(job) && !worksOnDataset(job) && (Boolean(job.spec.script) || job.checkpoints.newest_step !== null);

export const REMOVE: JobAction = {
  ...named("Remove"),
  danger: true,
  applies: isDone,
  effect: () =>
    "Its record, metrics and logs are deleted for good. Checkpoints and files stay, but not its loose files on nodes.",
  run: (job) => deleteJob(job, "remove"),
};

export const ACTIONS: readonly JobAction[] = [
  {
    label: "Checkpoint",
    title: "Save a checkpoint now?",
    confirm: "Save checkpoint",
    applies: (job) =>
      goesOn(job) && CAN_SAVE.includes(job.status) && !job.spec.script && job.spec.checkpointing?.enabled !== false,
    effect: () => "It saves at the next step and keeps training. The checkpoint is listed once it is committed.",
    run: (job) => http.POST("/api/jobs/{job_id}/checkpoint", ofJob(job)),
  },
  {
    ...named("Pause"),
    applies: (job) => goesOn(job) && !job.pause_requested,
    effect: (job) => `${howItSaves(job)} Its slots are free until you resume it.`,
    run: (job) => http.POST("/api/jobs/{job_id}/pause", ofJob(job)),
  },
  {
    ...named("Resume"),
    applies: (job) => goesOn(job) && job.pause_requested,
    effect: () => "It resumes from what it has saved, as soon as there are slots for it.",
    run: (job) => http.POST("/api/jobs/{job_id}/resume", ofJob(job)),
  },
  {
    ...named("Stop"),
    endsRun: true,
    applies: goesOn,
    effect: (job) => `${howItSaves(job)} This ends the job.`,
    run: (job) => http.POST("/api/jobs/{job_id}/stop", ofJob(job)),
  },
  {
    ...named("Cancel"),
    endsRun: true,
    danger: true,
    applies: (job) => !isDone(job),
    effect: () => "It ends now, without a final checkpoint.",
    run: (job) => deleteJob(job, "cancel"),
  },
  REMOVE,
];

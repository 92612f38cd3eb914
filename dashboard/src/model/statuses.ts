// What the statuses of jobs and nodes mean. A new one in the API fails to compile until it is listed here.

import type { Schema } from "@/api/client";

export type Tone = "idle" | "go" | "ok" | "warn" | "bad";
export type JobStatus = Schema["JobStatus"];
type HasStatus = { status: JobStatus };

const TONES: Record<JobStatus | Schema["NodeStatus"] | "STOPPED", Tone> = {
  QUEUED: "idle",
  STARTING: "go",
  RUNNING: "go",
  CHECKPOINTING: "go",
  RECOVERING: "warn",
  STOPPING: "warn",
  PAUSED: "warn",
  COMPLETED: "ok",
  FAILED: "bad",
  CANCELLED: "idle",
  STOPPED: "idle",
  ALIVE: "ok",
  DRAINING: "warn",
  LOST: "bad",
  LEFT: "idle",
};
/** The colour tone for each severity of a `distroml doctor` finding. */
export const SEVERITY_TONES = { error: "bad", warning: "warn", note: "idle" } as const;
const DONE: JobStatus[] = ["COMPLETED", "FAILED", "CANCELLED"];
const WAITS: JobStatus[] = ["QUEUED", "RECOVERING"];
/** The shortest wait for data that is shown. A shorter wait would end before anybody could read about it. */
const LEAST_DATA_WAIT_S = 1;

/** Return the colour tone of a status, or "idle" for an unknown status, which a newer node may send. */
export const toneOf = (status: string): Tone => (TONES as Record<string, Tone>)[status] ?? "idle";

export const isDone = (job: HasStatus) => DONE.includes(job.status);

/** Return whether a job is queued, recovering or paused. Its `reason` then says why it is not training. */
export const isWaiting = (job: HasStatus) => WAITS.includes(job.status) || job.status === "PAUSED";

/** Return a job's outcome, such as STOPPED, or its status while it is active. */
export const standing = (job: HasStatus & { outcome?: string | null }): string => job.outcome ?? job.status;

/** Return whether a worker is blocked waiting for a registered dataset. */
export const waitsForData = (worker: { data_waiting_s?: number | null }) =>
  (worker.data_waiting_s ?? 0) >= LEAST_DATA_WAIT_S;

/** Return whether a job is active and has not been asked to stop. */
export const goesOn = (job: HasStatus & { stop_requested: boolean }) => !isDone(job) && !job.stop_requested;

/** Strip the "generation N: " prefix from a reason. */
export const bareReason = (reason: string) => reason.replace(/^generation \d+: /, "");

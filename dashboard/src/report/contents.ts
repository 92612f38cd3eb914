// The data in the file of a report, in the format that distroml/cli/report/page/contents.py writes.

import type { Schema } from "@/api/client";
import type { RecordingFile } from "@/demo/recording";

/** What launchers said on their terminals at one time. */
export interface Message {
  at: string;
  hosts: string[];
  lines: string[];
}

export interface RecordedRun {
  /** Empty if the run ended before it had a job. */
  job_id: string;
  recorded_at: string;
  /** The hosts of the run's launchers. A job of a cluster has none. */
  hosts: string[];
  /** The step of the state that the run continued, if any. */
  from_step: number | null;
  /** Whether all launchers have recorded their end, which a job that they interrupt does not show. */
  has_ended: boolean;
  /** Sentences on how a run ended whose job had not finished, or that it went on. */
  remark: string;
  /** The job's specification without defaults, as JSON. */
  specification: string;
  said: Message[];
  responses: RecordingFile["responses"];
}

export interface Contents {
  /** The runs that continued one state, oldest first. */
  runs: RecordedRun[];
  licenses: string;
}

export interface Run extends RecordedRun {
  /** The run's place in the story, from 1. */
  number: number;
  job: Schema["JobView"] | undefined;
  incidents: Schema["IncidentView"][];
}

export function runsOf({ runs }: Contents): Run[] {
  return runs.map((run, index) => {
    const path = `/api/jobs/${run.job_id}`;
    const job = run.responses[path]?.json as Run["job"];
    const listed = run.responses[`${path}/incidents`]?.json as Schema["IncidentList"] | undefined;
    return { ...run, number: index + 1, job, incidents: listed?.incidents ?? [] };
  });
}

export const addressOf = ({ job, number }: Run) => (job ? `/jobs/${job.job_id}` : `/runs/${number}`);

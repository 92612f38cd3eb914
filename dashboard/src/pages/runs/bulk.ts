// Bulk actions on runs. Each run gets its own request, which may fail independently.

import { http } from "@/api/client";
import { isFinal, messageOf } from "@/api/errors";
import { deleteJob, ofJob } from "@/api/jobs";
import { goesOn, isDone } from "@/model/statuses";
import { textOf } from "@/ui/Form";
import type { Run } from "./fields";

const AT_ONCE = 4;

export interface BulkAction {
  verb: string;
  /** The verb's past tense, as in "Stopped 3 runs". */
  past: string;
  effect: string;
  danger?: boolean;
  applies(run: Run): boolean;
  /** Send the request for one run. `values` holds the dialog's form fields. */
  request(run: Run, values: FormData): Promise<unknown>;
}

export interface Failure {
  run: Run;
  message: string;
}

export const TAG: BulkAction = {
  verb: "Tag",
  past: "Tagged",
  effect: "Their other tags stay.",
  applies: () => true,
  request(run, values) {
    const tags = Object.fromEntries([[textOf(values, "name"), values.has("remove") ? null : textOf(values, "value")]]);
    return http.PATCH("/api/jobs/{job_id}", { ...ofJob(run), body: { tags } });
  },
};

export const ACTIONS: readonly BulkAction[] = [
  TAG,
  {
    verb: "Pause",
    past: "Paused",
    effect: "Each saves its state, and frees its slots until you resume it.",
    applies: (run) => goesOn(run) && !run.pause_requested,
    request: (run) => http.POST("/api/jobs/{job_id}/pause", ofJob(run)),
  },
  {
    verb: "Resume",
    past: "Resumed",
    effect: "Each resumes from what it has saved, as soon as there are slots for it.",
    applies: (run) => goesOn(run) && run.pause_requested,
    request: (run) => http.POST("/api/jobs/{job_id}/resume", ofJob(run)),
  },
  {
    verb: "Stop",
    past: "Stopped",
    effect: "Each saves its state, and then ends for good.",
    applies: goesOn,
    request: (run) => http.POST("/api/jobs/{job_id}/stop", ofJob(run)),
  },
  {
    verb: "Cancel",
    past: "Cancelled",
    effect: "Each ends now, without a final checkpoint.",
    danger: true,
    applies: (run) => !isDone(run),
    request: (run) => deleteJob(run, "cancel"),
  },
  {
    verb: "Remove",
    past: "Removed",
    effect:
      "Their records, metrics and logs are deleted for good. Checkpoints and files stay, but not their loose files on nodes.",
    danger: true,
    applies: isDone,
    request: (run) => deleteJob(run, "remove"),
  },
];

/** Call `request` for each run, and return the failures in run order. Skip the rest once the node is unavailable. */
export async function forEach(runs: readonly Run[], request: (run: Run) => Promise<unknown>): Promise<Failure[]> {
  const messages = new Map<Run, string>();
  const waiting = [...runs];
  async function work() {
    for (let run = waiting.shift(); run; run = waiting.shift()) {
      try {
        await request(run);
      } catch (error) {
        messages.set(run, isFinal(error) ? messageOf(error) : `${messageOf(error)} It may have been done even so.`);
        if (!isFinal(error)) for (const other of waiting.splice(0)) messages.set(other, "Not tried.");
      }
    }
  }
  await Promise.all(Array.from({ length: AT_ONCE }, work));
  return runs.filter((run) => messages.has(run)).map((run) => ({ run, message: messages.get(run) ?? "" }));
}

// The past of a job as a list that names each thing once.

import { capital, duration, plural } from "@/model/format";
import { bareReason, isDone, standing, type Tone, toneOf } from "@/model/statuses";
import { visible } from "@/model/text";
import type { Job } from "../job";
import type { Failure, Incident, Period, Timeline } from "./past";

export interface Change {
  at: string;
  tone: Tone;
  title: string;
  reason?: string;
}
export type Event = Change | { at: string; failure: Failure; incident: Incident | undefined };
type Life = Pick<Job, "status" | "outcome" | "generation" | "created_at" | "started_at" | "finished_at">;

/** The incident that has ended a job. One from which it recovered is not why it failed later. */
export function fatalOf(job: Pick<Job, "status" | "generation">, incidents: readonly Incident[]) {
  const last = incidents.findLast((one) => one.ends_generation !== false);
  return job.status === "FAILED" && last?.generation === job.generation ? last : undefined;
}

/** With the anomalies that ended no generation among its failures. */
export function withAnomalies(timeline: Timeline, incidents: readonly Incident[]): Timeline {
  const more = incidents
    .filter((one) => one.ends_generation === false)
    .map(({ number, cause, reason, observed_at, decided_at }): Failure => {
      const { kind, rank = null, node = null } = cause;
      return { number, kind, reason, rank, node, observed_at, decided_at, lost_s: null, wentOn: true };
    });
  return { ...timeline, failures: [...timeline.failures, ...more].sort((a, b) => a.number - b.number) };
}

/** Newest first. Checkpoints are left to the lanes, since they would push all else out of view. */
export function eventsOf(job: Life, timeline: Timeline, incidents: readonly Incident[]): Event[] {
  const fatal = fatalOf(job, incidents);
  const byNumber = new Map(incidents.map((incident) => [incident.number, incident]));
  const events: Event[] = [{ at: job.created_at, tone: "idle", title: "Submitted" }];
  const recorded = timeline.periods.filter((period) => !period.inferred);
  const hasFirstStart = recorded.some((period) => period.generation === 1 && period.part === "starting");
  if (job.started_at && !hasFirstStart) events.push({ at: job.started_at, tone: "go", title: "Started" });
  recorded.forEach((period, index) => {
    const change = changeOf(period, recorded[index - 1], timeline);
    if (change) events.push({ at: period.began_at, reason: period.reason, ...change });
  });
  for (const failure of timeline.failures) {
    if (failure.number !== fatal?.number)
      events.push({ at: failure.decided_at, failure, incident: byNumber.get(failure.number) });
  }
  if (isDone(job) && job.finished_at) {
    events.push({ at: job.finished_at, tone: toneOf(standing(job)), title: capital(standing(job).toLowerCase()) });
  }
  return events.sort((a, b) => a.at.localeCompare(b.at)).reverse();
}

/** Nothing for a period that belongs to a failure, or in which a generation only began to train. */
function changeOf(period: Period, before: Period | undefined, timeline: Timeline): Omit<Change, "at"> | undefined {
  const generations = timeline.generations;
  const index = generations.findIndex(({ number }) => number === period.generation);
  const [generation, earlier] = [generations[index], generations[index - 1]];
  const ranks = plural(generation?.world_size ?? 0, "rank");
  if (period.part === "paused") return { tone: "warn", title: `Paused${lasted(period)}` };
  if (period.part === "starting")
    return { tone: "go", title: `${period.generation === 1 ? "Started" : "Continued"} with ${ranks}` };
  if (!before) return undefined;
  if (period.part === "queued" && before.part === "paused")
    return { tone: "go", title: capital(period.reason || "resumed"), reason: "" };
  if (period.part === "queued") return { tone: "warn", title: "Back in the queue" };
  if (period.part !== "training" || before.generation === period.generation || !generation || !earlier)
    return undefined;
  if (generation.world_size !== earlier.world_size)
    return { tone: "go", title: `Resized from ${earlier.world_size} to ${ranks}` };
  const moved = generation.placed.reduce((sum, one) => sum + one.last_rank - one.first_rank + 1, 0);
  return { tone: "go", title: moved ? `Moved ${plural(moved, "rank")}` : `Changed to generation ${generation.number}` };
}

function lasted({ began_at, ended_at }: Period): string {
  return ended_at ? ` for ${duration((Date.parse(ended_at) - Date.parse(began_at)) / 1000)}` : "";
}

/** The list says elsewhere which generation it was. */
export const withoutGeneration = (reason: string) => capital(bareReason(reason));

/** What the process said last, without colours and with progress bars as they were left. */
export function outputOf({ traceback, last_lines }: Incident["cause"]): string[] {
  const lines = traceback ? traceback.trimEnd().split("\n") : (last_lines ?? []);
  return lines.map((line) =>
    visible((line.trimEnd().split("\r").at(-1) ?? "").replace(/\p{Cc}\[[\d;?]*[A-Za-z]/gu, "")),
  );
}

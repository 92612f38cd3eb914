// Turns a job's history into a list of events without duplicates.

import { capital, duration, plural } from "@/model/format";
import { hostOf, inUsersWords, isLaunched } from "@/model/setting";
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
type Life = Pick<Job, "job_id" | "status" | "outcome" | "generation" | "created_at" | "started_at" | "finished_at">;

/** Return the incident that made the job fail, if any. An incident that the job recovered from does not count. */
export function fatalOf(job: Pick<Job, "status" | "generation">, incidents: readonly Incident[]) {
  const last = incidents.findLast((one) => one.ends_generation !== false);
  return job.status === "FAILED" && last?.generation === job.generation ? last : undefined;
}

/** Return the timeline with the anomalies that ended no generation added to its failures. */
export function withAnomalies(timeline: Timeline, incidents: readonly Incident[]): Timeline {
  const more = incidents
    .filter((one) => one.ends_generation === false)
    .map(({ number, cause, reason, observed_at, decided_at }): Failure => {
      const { kind, rank = null, node = null } = cause;
      return { number, kind, reason, rank, node, observed_at, decided_at, lost_s: null, wentOn: true };
    });
  return { ...timeline, failures: [...timeline.failures, ...more].sort((a, b) => a.number - b.number) };
}

/** Return the rank to point at. The one whose end was noticed may only have waited, so the verdict decides. */
export function blamedRank(noticed: number | null, verdict: Incident["verdict"]): number | null {
  if (!verdict || noticed === null || verdict.ranks?.includes(noticed)) return noticed;
  return verdict.ranks?.[0] ?? null;
}

/** Return the timeline with each failure's verdict as its reason, and with hosts as the job's user knows them. */
export function reworded(timeline: Timeline, incidents: readonly Incident[]): Timeline {
  const verdicts = new Map(incidents.map(({ number, verdict }) => [number, verdict]));
  function judged(failure: Failure): Failure {
    const verdict = verdicts.get(failure.number);
    const reason = verdict?.summary ?? inUsersWords(timeline, failure.reason);
    const rank = blamedRank(failure.rank, verdict);
    const node = rank === failure.rank && failure.node ? hostOf(timeline, failure.node) : null;
    return { ...failure, reason, rank, node };
  }
  return {
    ...timeline,
    periods: timeline.periods.map((period) => ({ ...period, reason: inUsersWords(timeline, period.reason) })),
    generations: timeline.generations.map((generation) => ({
      ...generation,
      placed: generation.placed.map((ranks) => ({ ...ranks, node: hostOf(timeline, ranks.node) })),
    })),
    failures: timeline.failures.map(judged),
  };
}

/** Return the job's events, newest first. Checkpoints would crowd out the rest, so only the timeline shows them. */
export function eventsOf(job: Life, timeline: Timeline, incidents: readonly Incident[]): Event[] {
  const fatal = fatalOf(job, incidents);
  const byNumber = new Map(incidents.map((incident) => [incident.number, incident]));
  const events: Event[] = [{ at: job.created_at, tone: "idle", title: isLaunched(job) ? "Launched" : "Submitted" }];
  const recorded = timeline.periods.filter((period) => !period.inferred);
  const hasFirstStart = recorded.some((period) => period.generation === 1 && period.part === "starting");
  if (job.started_at && !hasFirstStart) events.push({ at: job.started_at, tone: "go", title: "Started" });
  recorded.forEach((period, index) => {
    const change = changeOf(period, recorded[index - 1], timeline);
    if (change)
      events.push({
        at: period.began_at,
        reason: isLaunched(job) && period.part === "starting" ? "" : period.reason,
        ...change,
      });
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

/** Describe the event that began a period. Return undefined if it is part of a failure, or training merely began. */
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

/** Strip the generation from a reason, since the event list shows it elsewhere. */
export const withoutGeneration = (reason: string) => capital(bareReason(reason));

/** Return the process's traceback or last output lines, without colours and with progress bars in their final state. */
export function outputOf({ traceback, last_lines }: Incident["cause"]): string[] {
  const lines = traceback ? traceback.trimEnd().split("\n") : (last_lines ?? []);
  return lines.map((line) =>
    visible((line.trimEnd().split("\r").at(-1) ?? "").replace(/\p{Cc}\[[\d;?]*[A-Za-z]/gu, "")),
  );
}

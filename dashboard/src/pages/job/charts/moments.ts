// The event markers on a job's charts, and their legend.

import type { Moment } from "@/charts/metrics/setting";
import { anomalyTitle, stepsInWords } from "@/model/anomalies";
import { count } from "@/model/format";
import type { Incident } from "../story/past";

/** Return an incident's chart markers. A rollback also gets a band over the steps that it undid. */
export function ofIncident(incident: Incident): Moment[] {
  const { cause, highest_step, resume_step, observed_at, reason, remedy, verdict } = incident;
  const title = anomalyTitle(cause.kind);
  const step = title ? (cause.step ?? highest_step) : highest_step;
  const found: Moment = {
    kind: incident.ends_generation === false ? "anomaly" : "failure",
    step,
    time: Date.parse(observed_at),
    text: `${title ? `${title} at` : "Failure after"} step ${count(step)}: ${verdict?.summary ?? reason}`,
  };
  if (remedy !== "roll_back" || resume_step === null) return [found];
  const text = `Rolled back from step ${count(step)} to ${count(resume_step)}`;
  return [found, { kind: "rollback", step: resume_step, lastStep: step, text }];
}

export const ofSkipped = ([first = 0, last = first]: readonly number[]): Moment => ({
  kind: "skipped",
  step: first,
  lastStep: last,
  text: `Left out: ${stepsInWords([[first, last]])}`,
});

const MEANINGS = {
  failure: "dashed: a failure",
  anomaly: "dotted: found while it trained on",
  rollback: "red band: rolled back",
  skipped: "grey band: batches left out",
  checkpoint: "dot: a committed checkpoint",
};

export const keyTo = (moments: readonly Moment[]) =>
  Object.entries(MEANINGS)
    .flatMap(([kind, meaning]) => (moments.some((one) => one.kind === kind) ? meaning : []))
    .join(" · ");

// Builds the specification that clones or continues a job, by the rules of `distroml resubmit`.

import type { Schema } from "@/api/client";
import { count } from "@/model/format";
import { isDone } from "@/model/statuses";
import { asWritten } from "./draft";
import { type Json, type JsonObject, Numeral, objectOf, withValue } from "./json";
import type { SpecField } from "./schema";

type Job = Schema["JobView"];

/** A job, and its specification with numbers as the node wrote them. */
export interface Origin {
  job: Job;
  spec: JsonObject;
}

export interface Beginning {
  spec: JsonObject;
  /** Notes that tell the user what is carried over from the original job and what is not. */
  notes: string[];
}

export function cloned(fields: readonly SpecField[], origin: Origin): Beginning {
  const { spec, notes } = inherited(fields, origin);
  const { continues, init_from: start, script } = origin.job.spec;
  if (continues) notes.push(`Not carried over: it continued ${continues}. The clone begins without those files.`);
  else if (start) notes.push(`Like the original, it begins with ${start.job ?? start.file} (init_from).`);
  else notes.push(`It starts from the beginning, without the original's ${script ? "files" : "checkpoints"}.`);
  return { spec, notes };
}

/**
 * Build the specification that continues a job.
 * A script resumes from its files, an adapter from the checkpoint of `step` or else the newest one.
 */
export function continued(fields: readonly SpecField[], origin: Origin, step: string | null): Beginning {
  const { job } = origin;
  const { spec, notes } = inherited(fields, origin);
  if (job.unstored?.[0]) notes.unshift(`That job has results that are not stored: ${job.unstored[0].message}.`);
  if (job.spec.script) {
    notes.unshift("It begins with that job's files, and resumes from them as if it had saved them itself.");
    if (!isDone(job)) notes.unshift("That job has not ended. Stop it first: only an ended job can be continued.");
    return { spec: withValue(spec, ["continues"], job.job_id), notes };
  }
  const start = new Map<string, Json>([["job", job.job_id]]);
  if (step !== null) start.set("step", /^(0|[1-9]\d*)$/.test(step) ? new Numeral(step) : step);
  const from = step === null ? job.checkpoints.newest_step : Number(step);
  if (from !== null && job.total_steps !== null && from >= job.total_steps) {
    notes.unshift(`That job ends at step ${count(job.total_steps)}. To train further, raise steps or epochs.`);
  }
  const which = step === null ? "the newest checkpoint" : `the checkpoint of step ${step}`;
  notes.unshift(`It resumes from ${which}, with its optimizer and its place in the data.`);
  return { spec: withValue(spec, ["init_from"], start), notes };
}

function inherited(fields: readonly SpecField[], { job, spec: stored }: Origin): Beginning {
  const spec = new Map(stored);
  const notes: string[] = [];
  // Use the job's current labels: its specification has those from the time of submission.
  spec
    .set("tags", new Map(Object.entries(job.tags)))
    .set("notes", job.notes)
    .set("group", job.group);
  spec.set("name", job.name).set("project", job.project);
  spec.delete("continues");
  spec.delete("after");
  const { code, secrets, after } = job.spec;
  if (job.name === "imported" && job.started_at === null) {
    notes.push("Stores hold no specifications. If this job was imported from one, fill in its model and data.");
  }
  if (code) notes.push("It runs the code that was uploaded for that job, without any later changes.");
  if (job.datasets?.length) {
    spec.set("dataset", pinned(stored.get("dataset"), job.datasets));
    notes.push(`It reads the same versions of its data: ${job.datasets.map((pin) => pin.dataset).join(", ")}.`);
  }
  if (secrets?.length) notes.push(`It gets the nodes' present values of the secrets ${secrets.join(", ")}.`);
  if (after) notes.push(`Not carried over: it waited for ${after} (after).`);
  return { spec: asWritten(fields, spec), notes };
}

/** Pin dataset names to the versions that the original job read. A bare name would now mean the newest version. */
function pinned(dataset: Json | undefined, pins: readonly Schema["PinView"][]): Json {
  const mix = objectOf(objectOf(dataset).get("mix"));
  const versionOf = (name: string) =>
    pins.find((pin) => pin.dataset.startsWith(`${name}@`) && !mix.has(pin.dataset))?.dataset ?? name;
  if (typeof dataset === "string") return versionOf(dataset);
  return new Map([["mix", new Map([...mix].map(([name, weight]) => [versionOf(name), weight]))]]);
}

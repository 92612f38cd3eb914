import type { Schema } from "@/api/client";
import { notRecorded, type Recording } from "../recording";
import { numberIn } from "./query";

const FIRST = 50;
const DRAWS = 3;

/** Return a dataset preview. The recording has only the first samples, the longest, and a few random draws. */
export function samples(recording: Recording, query: URLSearchParams, reference: string): Schema["Preview"] {
  const read = (more: string) =>
    recording.read<Schema["Preview"]>(`/api/datasets/${reference}/samples?project=${query.get("project")}&${more}`);
  const which = query.get("which");
  if (which === "longest") return read("which=longest");
  if (which === "random") return read(`which=random&seed=${(numberIn(query, "seed") ?? 0) % DRAWS}`);
  const at = numberIn(query, "at") ?? 0;
  if (at >= FIRST) throw notRecorded(`What follows the first ${FIRST} samples`);
  const first = read(`n=${FIRST}`);
  return { ...first, samples: first.samples.slice(at, at + (numberIn(query, "n") ?? 10)) };
}

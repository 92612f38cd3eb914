// Runs as rows of a CSV file, with exact numbers.

import { type Cell, parameterCell } from "@/model/csv";
import { standing } from "@/model/statuses";
import { KINDS, type Kind, lossOf, namedBy, type Run, valueIn } from "./fields";

export const MAX_ROWS = 20_000;
/** The most metric, parameter and tag columns in an export, counted together. */
export const MAX_NAMES = 500;

type Named = { kind: Kind; name: string };

const OF_RUNS: Record<string, (run: Run) => Cell> = {
  name: (run) => run.name,
  job_id: (run) => run.job_id,
  run_id: (run) => run.run_id,
  project: (run) => run.project,
  submitted_by: (run) => run.submitted_by,
  status: standing,
  reason: (run) => run.reason,
  step: (run) => run.step,
  total_steps: (run) => run.total_steps,
  loss: lossOf,
  workers: (run) => run.world_size,
  restarts: (run) => run.restarts,
  duration_s: (run) => run.duration_s,
  created_at: (run) => run.created_at,
  started_at: (run) => run.started_at,
  finished_at: (run) => run.finished_at,
  group: (run) => run.group,
  notes: (run) => run.notes,
};

/** Return the names of the runs' metrics, parameters and tags, limited to `kinds`, the most common first. */
export function namesIn(runs: readonly Run[], kinds: readonly Kind[] = KINDS): Named[] {
  const found = new Map<string, Named & { runs: number }>();
  for (const kind of kinds) {
    for (const name of runs.flatMap((run) => Object.keys(run[kind]))) {
      const entry = found.get(`${kind}.${name}`) ?? { kind, name, runs: 0 };
      entry.runs++;
      found.set(`${kind}.${name}`, entry);
    }
  }
  return [...found.values()].sort((a, b) => b.runs - a.runs);
}

/** Return the names of the metrics and parameters in `columns`, and of all tags. */
export function namesShown(runs: readonly Run[], columns: readonly string[]): Named[] {
  const chosen = columns.flatMap((field) => namedBy(field) ?? []);
  return [...chosen.filter(({ kind }) => kind !== "tags"), ...namesIn(runs, ["tags"])];
}

/** Return the runs as CSV rows under a header. A tag without a value is `true`, to tell it from a missing tag. */
export function rowsOf(runs: readonly Run[], names: readonly Named[]): Cell[][] {
  const readers = Object.values(OF_RUNS);
  const named = (run: Run, { kind, name }: Named) => {
    const value = valueIn(run, kind, name);
    if (kind === "params") return parameterCell(value);
    return kind === "tags" && value === "" ? true : value;
  };
  return [
    [...Object.keys(OF_RUNS), ...names.map(({ kind, name }) => `${kind}.${name}`)],
    ...runs.map((run) => [...readers.map((read) => read(run)), ...names.map((one) => named(run, one))]),
  ];
}

// The URLs with which pages link to each other. People share them, so each has to keep working.

import { chosenColumns } from "./chosenColumns";

type Query = Record<string, string | number | null | undefined>;

function address(path: string, query: Query = {}): string {
  const given = Object.entries(query).flatMap(([name, value]) => (value == null ? [] : [[name, String(value)]]));
  return given.length ? `${path}?${new URLSearchParams(given)}` : path;
}

export const to = {
  /** Link to the runs table with the user's chosen columns. `query.columns` overrides them; null means the defaults. */
  runs: (query?: Query) => address("/runs", { columns: chosenColumns(), ...query }),
  job: (id: string, query?: { incident?: number }) => address(`/jobs/${id}`, query),
  /** Link to a job's charts, with `step` marked and brought into view. */
  charts: (id: string, query?: { step?: number | null; metric?: string }) => address(`/jobs/${id}/charts`, query),
  /** Link to a job's log, opened at the first line at or after `at`, an RFC 3339 time. */
  logs: (id: string, query?: { at?: string; rank?: number | null }) => address(`/jobs/${id}/logs`, query),
  compare: (ids: readonly string[]) => `/compare?runs=${ids.join(",")}`,
  /** Link to the submit form, prefilled from job `clone`, or set to continue `job` from its checkpoint at `step`. */
  submit: (query?: { clone?: string; job?: string; step?: number }) => address("/submit", query),
  node: (name: string) => `/nodes/${encodeURIComponent(name)}`,
  /** Link to a dataset. With `job`, the page shows which hosts read the files in that job. */
  dataset: (reference: string, project: string, job?: string) => address(`/datasets/${reference}`, { project, job }),
};

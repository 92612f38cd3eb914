// The addresses with which pages link to each other. People share them, so each has to keep working.

import { chosenColumns } from "./chosenColumns";

type Query = Record<string, string | number | null | undefined>;

function address(path: string, query: Query = {}): string {
  const given = Object.entries(query).flatMap(([name, value]) => (value == null ? [] : [[name, String(value)]]));
  return given.length ? `${path}?${new URLSearchParams(given)}` : path;
}

export const to = {
  /** With the columns that were chosen, unless `query` names others, or with null the default ones. */
  runs: (query?: Query) => address("/runs", { columns: chosenColumns(), ...query }),
  job: (id: string, query?: { incident?: number }) => address(`/jobs/${id}`, query),
  /** `step` is marked, and brought into view. */
  charts: (id: string, query?: { step?: number | null; metric?: string }) => address(`/jobs/${id}/charts`, query),
  /** `at` is a time in RFC 3339; the log opens at the first line from then on. */
  logs: (id: string, query?: { at?: string; rank?: number | null }) => address(`/jobs/${id}/logs`, query),
  compare: (ids: readonly string[]) => `/compare?runs=${ids.join(",")}`,
  /** A form that begins with the specification of `clone`, or continues `job` from its checkpoint of `step`. */
  submit: (query?: { clone?: string; job?: string; step?: number }) => address("/submit", query),
  node: (name: string) => `/nodes/${encodeURIComponent(name)}`,
  /** With a `job`, the page shows which hosts read the files in that. */
  dataset: (reference: string, project: string, job?: string) => address(`/datasets/${reference}`, { project, job }),
};

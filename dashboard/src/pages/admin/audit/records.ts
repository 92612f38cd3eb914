// Reads the audit trail's filters from the URL, and exports the matching records as CSV.

import type { Schema } from "@/api/client";
import type { Cell } from "@/model/csv";

export type AuditRecord = Schema["AuditRow"];

export const FILTERS = ["project", "who", "action", "target", "outcome", "since"] as const;
const COLUMNS = ["at", "who", "token_id", "address", "action", "project", "target", "outcome", "index"] as const;
const DAY = /^\d{4}-\d\d-\d\d$/;

/** Convert the URL's filters to API query parameters. `since` is a day, which begins at the viewer's midnight. */
export function filtersOf(address: URLSearchParams) {
  const text = (name: string) => address.get(name)?.trim() || undefined;
  const day = text("since") ?? "";
  const since = new Date(DAY.test(day) ? `${day}T00:00` : Number.NaN);
  return {
    project: text("project"),
    who: text("who"),
    action: text("action"),
    target: text("target"),
    outcome: (["ok", "refused"] as const).find((one) => one === text("outcome")),
    since: since.getTime() > 0 ? since.toISOString() : undefined,
  };
}

/** Fetch every page of audit records and return them as CSV rows. The cluster keeps at most 20,000 records. */
export async function csvOf(pageAfter: (cursor?: string) => Promise<Schema["AuditPage"]>): Promise<Cell[][]> {
  const rows: Cell[][] = [[...COLUMNS]];
  let cursor: string | undefined;
  do {
    const page = await pageAfter(cursor);
    rows.push(...page.records.map((record) => COLUMNS.map((name) => record[name])));
    cursor = page.next_cursor ?? undefined;
  } while (cursor);
  return rows;
}

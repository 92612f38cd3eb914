// Reads the state of the runs table from the URL, and converts it to API query parameters.

import type { Changes } from "@/ui/useAddress";
import { splitFields } from "./fields";

export const PAGE_SIZE = 50;
export const MAX_COLUMNS = 64;
const MAX_RUNS = 20_000;
/** The column that shows a run's tags and group in one cell. The API has no such field. */
export const LABELS = "labels";

/** The URL parameters that a saved view stores. */
const SAVED = ["status", "mine", "group", "search", "filter", "sort", "columns", "by"] as const;
/** The URL changes that clear the table's filters. */
export const UNFILTERED: Changes = { status: null, mine: null, group: null, search: null, filter: null };

export interface View {
  project: string;
  /** The status filter: "active", "finished", or API statuses such as "failed"; empty for all runs. */
  status: string;
  mine: boolean;
  group: string;
  search: string;
  filter: string;
  sort: string;
  /** The columns shown after the name column. */
  columns: string[];
  /** The field to group by. */
  by: string;
  /** The filter expression that identifies the expanded group. */
  open: string;
  page: number;
}

export function defaultColumns(hasAccounts: boolean): string[] {
  const owner = hasAccounts ? ["submitted_by"] : [];
  return ["status", "step", "loss", LABELS, "project", ...owner, "workers", "restarts", "duration_s", "created_at"];
}

export function viewOf(address: URLSearchParams, hasAccounts: boolean): View {
  const text = (name: string) => address.get(name) ?? "";
  const chosen = [...new Set(splitFields(text("columns")))];
  return {
    project: text("project"),
    status: text("status").toLowerCase(),
    mine: hasAccounts && address.has("mine"),
    group: text("group"),
    search: text("search"),
    filter: text("filter"),
    sort: text("sort"),
    columns: chosen.length ? chosen.filter((field) => field !== "name") : defaultColumns(hasAccounts),
    by: text("by"),
    open: text("open"),
    page: Math.min(Math.max(Math.floor(Number(text("page"))) || 1, 1), MAX_RUNS / PAGE_SIZE),
  };
}

export const isFiltered = (view: View) => Boolean(view.status || view.mine || view.group || view.search || view.filter);

export const apiColumns = (columns: readonly string[]) => columns.filter((field) => field !== LABELS);

/**
 * Return the `columns` parameter of a request for runs.
 * Add `params.script`, which tells whether a run's `step` counts training steps or the bytes of a dataset.
 */
export function rowColumns(columns: readonly string[]): string {
  const needsScript = columns.includes("step") && columns.length < MAX_COLUMNS;
  return [...new Set([...apiColumns(columns), ...(needsScript ? ["params.script"] : [])])].join();
}

/** Return the query parameters that filter and sort the runs of a view. */
export function choiceOf(view: View, callerName: string) {
  const active = view.status === "active" ? true : view.status === "finished" ? false : undefined;
  return {
    project: view.project || undefined,
    active,
    status: view.status && active === undefined ? [view.status] : undefined,
    submitted_by: view.mine ? callerName : undefined,
    group: view.group || undefined,
    search: view.search || undefined,
    filter: view.filter || undefined,
    sort: view.sort || undefined,
  };
}

export type RunChoice = ReturnType<typeof choiceOf>;

export const bothFilters = (first: string | undefined, second: string) =>
  first?.trim() ? `${first} and ${second}` : second;

/** Return a view's canonical query string, which leaves out the page and the selection. */
export function savedQuery(address: URLSearchParams): string {
  return new URLSearchParams(SAVED.flatMap((name) => address.getAll(name).map((value) => [name, value]))).toString();
}

/** Return the primary sort field and its direction. */
export function sortedBy(sort: string): { field: string; descending: boolean } {
  const [first = "-created_at"] = splitFields(sort);
  return { field: first.replace(/^-\s*|\s+(asc|desc)$/gi, ""), descending: /^-|\sdesc$/i.test(first) };
}

/** Return the sort order after a click on a heading: ascending, then descending, then newest first again. */
export function nextSort(sort: string, field: string): string {
  const now = sortedBy(sort);
  if (now.field !== field) return field === "created_at" ? "" : field;
  if (field === "created_at") return now.descending ? field : "";
  return now.descending ? "" : `-${field}`;
}

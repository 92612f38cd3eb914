// The state of the table as the address has it, and what that asks of the API.

import type { Changes } from "@/ui/useAddress";
import { splitFields } from "./fields";

export const PAGE_SIZE = 50;
export const MAX_COLUMNS = 64;
const MAX_RUNS = 20_000;
/** Tags and group in one cell. It is no field of the API. */
export const LABELS = "labels";

/** What a saved view keeps. */
const SAVED = ["status", "mine", "group", "search", "filter", "sort", "columns", "by"] as const;
/** Removes all that narrows the list. */
export const UNFILTERED: Changes = { status: null, mine: null, group: null, search: null, filter: null };

export interface View {
  project: string;
  /** active, finished, or statuses of the API such as failed; empty for all. */
  status: string;
  mine: boolean;
  group: string;
  search: string;
  filter: string;
  sort: string;
  /** Those after the name. */
  columns: string[];
  /** The field to group by. */
  by: string;
  /** The filter of the group whose runs are shown. */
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

/** For rows of runs. The script says whether a run's step is one, or counts the bytes of a dataset. */
export function rowColumns(columns: readonly string[]): string {
  const needsScript = columns.includes("step") && columns.length < MAX_COLUMNS;
  return [...new Set([...apiColumns(columns), ...(needsScript ? ["params.script"] : [])])].join();
}

/** The parameters that choose and order the runs of a view. */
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

/** The same for two addresses that show the same view, whatever their pages and selections. */
export function savedQuery(address: URLSearchParams): string {
  return new URLSearchParams(SAVED.flatMap((name) => address.getAll(name).map((value) => [name, value]))).toString();
}

/** The field that decides first. */
export function sortedBy(sort: string): { field: string; descending: boolean } {
  const [first = "-created_at"] = splitFields(sort);
  return { field: first.replace(/^-\s*|\s+(asc|desc)$/gi, ""), descending: /^-|\sdesc$/i.test(first) };
}

/** After a click on a heading: ascending, descending, then the newest first again. */
export function nextSort(sort: string, field: string): string {
  const now = sortedBy(sort);
  if (now.field !== field) return field === "created_at" ? "" : field;
  if (field === "created_at") return now.descending ? field : "";
  return now.descending ? "" : `-${field}`;
}

// The display options of charts, which are stored in the URL's query string.

import type { Axis, Range } from "../../line";

export const MAX_SMOOTHING = 10;
const AXES: readonly Axis[] = ["step", "time", "elapsed"];
/** The narrowest range that a zoom can show, in the unit of each axis. */
const LEAST_SPAN: Record<Axis, number> = { step: 2, time: 1000, elapsed: 1 };

export interface View {
  axis: Axis;
  log: boolean;
  /** The smoothing strength, from 0 to `MAX_SMOOTHING`. */
  smoothing: number;
  range: Range | null;
  search: string;
  /** The prefixes of the groups that the user has expanded or collapsed, contrary to their default. */
  toggled: string[];
}

/** Parse a query parameter as a number. Return null unless it is between 0 and the largest possible step. */
export function numberIn(query: URLSearchParams, name: string): number | null {
  const value = Number(query.get(name)?.trim() || NaN);
  return value >= 0 && value < Number.MAX_SAFE_INTEGER / 2 ? value : null;
}

export function viewOf(query: URLSearchParams): View {
  const [from, to] = [numberIn(query, "from"), numberIn(query, "to")];
  return {
    axis: AXES.find((axis) => axis === query.get("x")) ?? "step",
    log: query.get("scale") === "log",
    smoothing: Math.min(MAX_SMOOTHING, numberIn(query, "smooth") ?? 0),
    range: from !== null && to !== null && from < to ? [from, to] : null,
    search: query.get("q") ?? "",
    toggled: listOf(query.get("toggled")),
  };
}

/** Return the query parameters that zoom to `wanted` in a chart whose lines span `extent`. */
export function zoomTo(wanted: Range | null, axis: Axis, extent: Range): { from: number | null; to: number | null } {
  if (!wanted || (wanted[0] <= extent[0] && wanted[1] >= extent[1])) return { from: null, to: null };
  const from = Math.max(0, Math.floor(Math.max(wanted[0], extent[0])));
  return { from, to: Math.max(from + LEAST_SPAN[axis], Math.ceil(Math.min(wanted[1], extent[1]))) };
}

/** Join items with commas, escaping any commas within them. `listOf` reverses this. */
export const listText = (items: readonly string[]) =>
  items.map((item) => item.replaceAll("~", "~0").replaceAll(",", "~1")).join(",");

export const listOf = (text: string | null) =>
  text ? text.split(",").map((item) => item.replaceAll("~1", ",").replaceAll("~0", "~")) : [];

export const toggle = (items: readonly string[], item: string) =>
  items.includes(item) ? items.filter((one) => one !== item) : [...items, item];

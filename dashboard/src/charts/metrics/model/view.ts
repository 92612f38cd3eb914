// How charts are shown, as it stands in the address.

import type { Axis, Range } from "../../line";

export const MAX_SMOOTHING = 10;
const AXES: readonly Axis[] = ["step", "time", "elapsed"];
/** A zoom goes no further than this, in the unit of each axis. */
const LEAST_SPAN: Record<Axis, number> = { step: 2, time: 1000, elapsed: 1 };

export interface View {
  axis: Axis;
  log: boolean;
  /** From 0 to `MAX_SMOOTHING`. */
  smoothing: number;
  range: Range | null;
  search: string;
  /** Prefixes of the groups that are open although they would be closed, or the other way round. */
  toggled: string[];
}

/** null unless it is a number from 0 to the last step that there can be. */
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

/** The parameters for a zoom into a chart whose lines span `extent`. */
export function zoomTo(wanted: Range | null, axis: Axis, extent: Range): { from: number | null; to: number | null } {
  if (!wanted || (wanted[0] <= extent[0] && wanted[1] >= extent[1])) return { from: null, to: null };
  const from = Math.max(0, Math.floor(Math.max(wanted[0], extent[0])));
  return { from, to: Math.max(from + LEAST_SPAN[axis], Math.ceil(Math.min(wanted[1], extent[1]))) };
}

/** Names may hold commas. */
export const listText = (items: readonly string[]) =>
  items.map((item) => item.replaceAll("~", "~0").replaceAll(",", "~1")).join(",");

export const listOf = (text: string | null) =>
  text ? text.split(",").map((item) => item.replaceAll("~1", ",").replaceAll("~0", "~")) : [];

export const toggle = (items: readonly string[], item: string) =>
  items.includes(item) ? items.filter((one) => one !== item) : [...items, item];

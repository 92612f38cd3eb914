// Groups the overview's list of items that need attention.

import type { Schema } from "@/api/client";
import { capital } from "@/model/format";

export type Item = Schema["AttentionItem"];

export interface Group {
  kind: string;
  title: string;
  items: Item[];
  /** The number of items of this kind that the response left out. */
  omitted: number;
}

const TITLES = new Map([
  ["job_failed", "Failed"],
  ["job_not_recovering", "Not recovering"],
  ["job_stalled", "Stalled"],
  ["job_waits_for_data", "Waits for data"],
  ["job_not_finite", "Loss not finite"],
  ["job_anomaly", "Health check"],
  ["job_not_stored", "Not stored"],
  ["gpus", "GPUs"],
]);

/** Group items by kind, in the order of each kind's first item, which puts errors first. */
export function groupsOf({ items, omitted }: Schema["AttentionList"]): Group[] {
  return [...new Set(items.map((item) => item.kind))].map((kind) => ({
    kind,
    title: TITLES.get(kind) ?? capital(kind.replaceAll("_", " ")),
    items: items.filter((item) => item.kind === kind),
    omitted: omitted[kind] ?? 0,
  }));
}

export const totalOf = ({ items, omitted }: Schema["AttentionList"]) =>
  Object.values(omitted).reduce((sum, more) => sum + more, items.length);

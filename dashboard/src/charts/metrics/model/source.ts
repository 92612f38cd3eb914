// The interface through which charts fetch their curves.

import type { Range } from "../../line";
import type { Curve } from "./curve";

export interface Wish {
  /** The step range to fetch, or null for all steps. */
  steps: Range | null;
  /** The maximum number of points per curve. */
  points: number;
}

export interface Source {
  /** The part of the query key that distinguishes this source's curves in the cache. */
  key: readonly unknown[];
  /** How many curves a chart has at most. */
  curves: number;
  /** Return the current polling interval, or false once the curves can no longer change. */
  refreshMs(): number | false;
  read(metric: string, wish: Wish): Promise<Curve[]>;
}

const GATHER_MS = 15;
const MAX_BATCH = 16;

type ReadMany = (metrics: string[], wish: Wish) => Promise<Map<string, Curve[]>>;

/** Return a `read` that merges near-simultaneous calls into one request, as each response repeats all metric names. */
export function batched(readMany: ReadMany): Source["read"] {
  const open = new Map<string, { metrics: Set<string>; result: ReturnType<ReadMany> }>();
  return async (metric, wish) => {
    const key = JSON.stringify(wish);
    let batch = open.get(key);
    if (!batch || batch.metrics.size >= MAX_BATCH) {
      const metrics = new Set<string>();
      const result = new Promise((resolve) => setTimeout(resolve, GATHER_MS)).then(() => {
        if (open.get(key)?.metrics === metrics) open.delete(key);
        return readMany([...metrics], wish);
      });
      batch = { metrics, result };
      open.set(key, batch);
    }
    batch.metrics.add(metric);
    return (await batch.result).get(metric) ?? [];
  };
}

// Where charts get their curves.

import type { Range } from "../../line";
import type { Curve } from "./curve";

export interface Wish {
  /** null: all. */
  steps: Range | null;
  /** For each curve. */
  points: number;
}

export interface Source {
  /** Tells its curves from those of other sources in the cache. */
  key: readonly unknown[];
  /** How many curves a chart has at most. */
  curves: number;
  /** How often to ask again now; false once nothing changes any more. */
  refreshMs(): number | false;
  read(metric: string, wish: Wish): Promise<Curve[]>;
}

const GATHER_MS = 15;
const MAX_BATCH = 16;

type ReadMany = (metrics: string[], wish: Wish) => Promise<Map<string, Curve[]>>;

/** Charts that ask at about the same time share a request, since each response also names all metrics. */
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

// Formats ranks, their waits for data, and the job's strategy as text.

import type { Schema } from "@/api/client";
import { count, duration, joined } from "@/model/format";
import { waitsForData } from "@/model/statuses";

export type Worker = Schema["WorkerView"];

const MOST_RANGES = 8;
const ALONG_AXIS: Record<string, string> = {
  replica: "replicas",
  shard: "shards",
  pipeline: "stages",
  tensor: "slices",
};

/** Format ranks as ranges, such as `ranks 0–3, 7`, or as a count if there are too many ranges. */
export function ranksInWords(ranks: readonly number[]): string {
  const ranges: [number, number][] = [];
  for (const rank of [...ranks].sort((a, b) => a - b)) {
    const last = ranges.at(-1);
    if (last?.[1] === rank - 1) last[1] = rank;
    else ranges.push([rank, rank]);
  }
  if (ranges.length > MOST_RANGES) return `${count(ranks.length)} ranks`;
  const texts = ranges.map(([first, last]) =>
    first === last ? first : `${first}${last > first + 1 ? "–" : ", "}${last}`,
  );
  return `${ranks.length === 1 ? "rank" : "ranks"} ${texts.join(", ")}`;
}

export function dataWait(workers: readonly Worker[]): string | null {
  const waiting = workers.filter(waitsForData);
  if (!waiting.length) return null;
  const longest = Math.max(...waiting.map((worker) => worker.data_waiting_s ?? 0));
  const why = waiting.find((worker) => worker.data_problem)?.data_problem ?? "The store is slow.";
  return `Waiting for data: ${ranksInWords(waiting.map(({ rank }) => rank))}, for ${duration(longest)}. ${why}`;
}

export function strategyOf({ strategy, mesh, compression }: Schema["LayoutView"]): string {
  const axes = Object.entries(mesh).map(([axis, size]) => `${size} ${ALONG_AXIS[axis] ?? axis}`);
  return joined(`strategy ${strategy}`, ...axes, compression && `compression ${compression}`);
}

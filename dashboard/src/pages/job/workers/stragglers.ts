// Detects stragglers. A step takes equally long on all ranks, so only their data and compute times tell them apart.

import type { Schema } from "@/api/client";
import { capital, count, duration } from "@/model/format";
import type { Job } from "../job";
import { ranksInWords, type Worker } from "./sentences";

export type Timed = Worker & { timing: Schema["StepTiming"] };

export interface Stragglers {
  ranks: number[];
  sentence: string;
  /** Whether the other ranks idle for much of each step, and the job's layout does not explain it. */
  isSevere: boolean;
}

/** The minimum ratio of a straggler's own work time (data and compute) to that of the faster ranks. */
const LEAST_RATIO = 1.3;
/** The minimum extra work time of a straggler, as a fraction of a step. */
const LEAST_SHARE = 0.1;
/** The minimum extra work time of a straggler in seconds, to rule out scheduler jitter. */
const LEAST_EXCESS_S = 0.002;
/** The maximum idle time of a straggler, on a scale from the least idle rank (0) to the faster ranks' median (1). */
const MOST_IDLE_SHARE = 0.25;
const SEVERE_IDLE_SHARE = 0.33;
const MOST_NAMED_NODES = 3;

export const ownWork = ({ timing }: Timed) => timing.data_s + timing.compute_s;
const idleOf = ({ timing }: Timed) => timing.idle_s;

/** Return the workers that are training and have timings. The mean timings of any other worker are stale. */
export const timedOf = (workers: readonly Worker[]) =>
  workers.filter((worker): worker is Timed => worker.phase === "TRAINING" && worker.timing != null);

function quantile(workers: readonly Timed[], of: (worker: Timed) => number, share = 0.5): number {
  return workers.map(of).sort((a, b) => a - b)[Math.floor((workers.length - 1) * share)] ?? 0;
}

export function stragglersOf(job: Pick<Job, "workers" | "world_size" | "layout">): Stragglers | null {
  const timed = timedOf(job.workers);
  // The lower quartile, since a slow node may have most of the ranks.
  const usual = quantile(timed, ownWork, 0.25);
  const stepS = quantile(timed, ({ timing }) => timing.step_s);
  const limit = Math.max(LEAST_RATIO * usual, usual + LEAST_SHARE * stepS, usual + LEAST_EXCESS_S);
  // A rank that waits for a still slower one holds nobody up.
  const faster = timed.filter((worker) => ownWork(worker) < limit);
  const leastIdle = quantile(timed, idleOf, 0);
  const mostIdle = leastIdle + Math.max(MOST_IDLE_SHARE * (quantile(faster, idleOf) - leastIdle), LEAST_EXCESS_S);
  const isSlow = (worker: Timed) => ownWork(worker) >= limit && idleOf(worker) <= mostIdle;
  const [slow, others] = [timed.filter(isSlow), timed.filter((worker) => !isSlow(worker))];
  if (!slow.length) return null;

  const compared = (part: "data_s" | "compute_s") =>
    [slow, others].map((group) => quantile(group, ({ timing }) => timing[part])) as [number, number];
  const [data, compute] = [compared("data_s"), compared("compute_s")];
  const isData = data[0] - data[1] > compute[0] - compute[1];
  const [theirs, ofOthers] = isData ? data : compute;
  const idle = stepS > 0 ? quantile(others, idleOf) / stepS : 0;
  const ranks = slow.map(({ rank }) => rank);
  const excuse = excuseOf(job);
  const sentence = [
    `${capital(ranksInWords(ranks))} on ${nodesOf(slow)} ${slow.length === 1 ? "is a straggler" : "are stragglers"}:`,
    `${isData ? "getting data" : "computing"} takes ${duration(theirs)} a step there, and ${duration(ofOthers)} elsewhere.`,
    `The other ranks are idle for ${count(100 * idle)} % of each step.`,
    ...(excuse && !isData ? [excuse] : []),
  ].join(" ");
  return { ranks, sentence, isSevere: idle >= SEVERE_IDLE_SHARE && (isData || !excuse) };
}

function nodesOf(workers: readonly Worker[]): string {
  const nodes = [...new Set(workers.map(({ node }) => node))];
  if (nodes.length > MOST_NAMED_NODES) return `${count(nodes.length)} nodes`;
  return `${nodes.length === 1 ? "node" : "nodes"} ${nodes.join(", ")}`;
}

/** Return why the layout may give ranks unequal work even though no node is slow, or null. */
function excuseOf({ workers, world_size, layout }: Pick<Job, "workers" | "world_size" | "layout">): string | null {
  if (world_size % workers.length)
    return `${workers.length} ranks share the work of ${world_size}, so some have more of it than others.`;
  return layout?.mesh.pipeline ? "The stages of a pipeline may have unequal work." : null;
}

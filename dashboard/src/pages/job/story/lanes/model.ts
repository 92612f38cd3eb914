// Computes the timeline's lanes and bars. Times are Unix milliseconds; an ongoing span ends at infinity.

import { capital, duration, joined, plural } from "@/model/format";
import { isLaunched } from "@/model/setting";
import { dateAndTime } from "@/model/times";
import type { Failure, Incident, Period, Timeline } from "../past";
import { holds, overlaps, type Span } from "./axis";

export type Kind = Period["part"] | "failing";
export interface Ranks {
  first: number;
  last: number;
}
export interface Bar extends Span {
  key: number;
  kind: Kind;
  /** The number of ranks that the bar covers. */
  ranks: number;
  inferred: boolean;
  title: string;
}
/** A time span during which a lane's ranks stayed on the same nodes. */
export interface Stay extends Span {
  label: string;
  isMove: boolean;
}
export interface Lane extends Ranks {
  stays: Stay[];
  failures: Failure[];
}

export const NAMES: Record<Kind, string> = {
  training: "training",
  failing: "undetected failure",
  waiting: "waiting",
  recovering: "recovering",
  starting: "starting",
  paused: "paused",
  queued: "queued",
};

const MOST_SINGLE = 16;
const BLOCKS = 8;
const MOST_CULPRITS = 4;
const ALL = Number.POSITIVE_INFINITY;

const spanOf = (from: string, to: string | null): Span => ({ from: Date.parse(from), to: to ? Date.parse(to) : ALL });

/** Split ranks into lanes, one each. If there are many, they share lanes, except the ranks that failed last. */
export function folded({ first, last }: Ranks, failed: readonly number[]): Ranks[] {
  const size = last - first + 1;
  const block = size <= MOST_SINGLE ? 1 : 2 ** Math.ceil(Math.log2(size / BLOCKS));
  const culprits = [...new Set(failed.filter((rank) => rank >= first && rank <= last).reverse())];
  const cuts = new Set(culprits.slice(0, MOST_CULPRITS).flatMap((rank) => [rank, rank + 1]));
  for (let rank = first; rank <= last; rank += block) cuts.add(rank);
  const firsts = [...cuts].filter((rank) => rank <= last).sort((a, b) => a - b);
  return firsts.map((rank, index) => ({ first: rank, last: (firsts[index + 1] ?? last + 1) - 1 }));
}

export function lanesOf(timeline: Timeline, shown: Ranks): Lane[] {
  const crashes = timeline.failures.filter(({ wentOn }) => !wentOn);
  const failed = crashes.flatMap(({ rank }) => rank ?? []);
  const lanes = folded(shown, failed).map((ranks): Lane => ({ ...ranks, stays: [], failures: [] }));
  const nodes: string[] = [];
  const placed = new Map<Lane, string[]>();
  const failures = new Map(crashes.map((failure) => [failure.decided_at, failure]));
  for (const generation of timeline.generations) {
    nodes.length = generation.world_size;
    for (const { first_rank, last_rank, node } of generation.placed) nodes.fill(node, first_rank, last_rank + 1);
    const span = spanOf(generation.began_at, generation.ended_at);
    const failure = failures.get(generation.ended_at ?? "");
    for (const lane of lanes) {
      const [now, before, stay] = [nodes.slice(lane.first, lane.last + 1), placed.get(lane), lane.stays.at(-1)];
      if (failure?.rank === null && failure.node && now.includes(failure.node)) lane.failures.push(failure);
      placed.set(lane, now);
      if (!now.length) continue;
      const isSame = before?.length === now.length && now.every((node, index) => node === before[index]);
      if (stay && isSame) stay.to = span.to;
      else
        lane.stays.push({
          ...span,
          label: labelOf(now, isLaunched(timeline) ? "host" : "node"),
          isMove: before !== undefined,
        });
    }
  }
  for (const lane of lanes) {
    lane.failures.push(...crashes.filter(({ rank }) => rank !== null && rank >= lane.first && rank <= lane.last));
  }
  return lanes;
}

function labelOf(nodes: readonly string[], noun: string): string {
  const names = [...new Set(nodes)];
  return names.length > 2 ? plural(names.length, noun) : names.join(", ");
}

/**
 * Return the timeline's bars; later ones are drawn on top.
 * `restarts` are a script's incidents. They need their own bars, since a script counts as training while it restarts.
 */
export function barsOf(timeline: Timeline, restarts: readonly Incident[]): Bar[] {
  const sizes = new Map(timeline.generations.map(({ number, world_size }) => [number, world_size]));
  const endedAt = new Map(timeline.generations.map(({ ended_at, world_size }) => [ended_at, world_size]));
  function bar(kind: Kind, span: Span, ranks = ALL, reason = "", inferred = false) {
    const lasted = span.to < ALL && duration((span.to - span.from) / 1000);
    const title = joined(
      capital(NAMES[kind]),
      lasted,
      `from ${dateAndTime(span.from)}`,
      inferred && "inferred",
      reason,
    );
    return { ...span, kind, ranks, inferred, title };
  }
  return [
    ...timeline.periods.map(({ part, began_at, ended_at, generation, reason, inferred }) =>
      bar(part, spanOf(began_at, ended_at), sizes.get(generation ?? 0), reason, inferred),
    ),
    ...restarts.flatMap(({ recovered_at: from, first_step_at: to, next_generation }) =>
      from && to && from < to ? bar("recovering", spanOf(from, to), sizes.get(next_generation ?? 0)) : [],
    ),
    ...timeline.failures.map(({ observed_at, decided_at, reason }) =>
      bar("failing", spanOf(observed_at, decided_at), endedAt.get(decided_at), reason),
    ),
  ]
    .filter(({ from, to }) => from < to)
    .map((one, key) => ({ ...one, key }));
}

/**
 * Return the seconds for which each kind of bar is topmost within `span`.
 * The API's totals differ: they count the time of bars drawn over training as training.
 */
export function secondsDrawn(bars: readonly Bar[], span: Span): [Kind, number][] {
  const shown = bars.filter((bar) => overlaps(span, bar));
  const inner = shown.flatMap(({ from, to }) => [from, to]).filter((at) => holds(span, at));
  const edges = [...new Set([span.from, ...inner, span.to])].sort((a, b) => a - b);
  const ms = new Map<Kind, number>();
  edges.slice(1).forEach((to, index) => {
    const from = edges[index] ?? to;
    const top = shown.findLast((bar) => bar.from <= from && bar.to >= to);
    if (top) ms.set(top.kind, (ms.get(top.kind) ?? 0) + to - from);
  });
  return (Object.keys(NAMES) as Kind[]).flatMap((kind) => (ms.get(kind) ? [[kind, (ms.get(kind) ?? 0) / 1000]] : []));
}

/** Parse a rank range such as `64-127`, clipped to `size` ranks. Return all ranks if it is missing or invalid. */
export function ranksOf(text: string | null, size: number): Ranks {
  const [first, last] =
    /^(\d+)-(\d+)$/
      .exec(text ?? "")
      ?.slice(1)
      .map(Number) ?? [];
  const isValid = first !== undefined && last !== undefined && first <= last && first < size;
  return isValid ? { first, last: Math.min(last, size - 1) } : { first: 0, last: size - 1 };
}

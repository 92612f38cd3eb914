import { useQuery } from "@tanstack/react-query";
import { useMemo } from "react";
import { every } from "@/api/queries";
import { now } from "@/model/clock";
import { IS_REPORT } from "@/model/setting";
import { isDone, type JobStatus } from "@/model/statuses";
import type { Axis, Range } from "../line";
import { refined, stepsToRefine } from "./model/curve";
import type { Source, Wish } from "./model/source";

/** How long to keep polling after a job ends, since its last points may reach this node a little later. */
const AFTER_END_MS = 6000;
/** How long unused curves stay cached. Charts that were scrolled past must not fill the memory. */
const KEPT_MS = 30_000;

export const mayReport = (job: { status: JobStatus; finished_at?: string | null }) =>
  !IS_REPORT && (!isDone(job) || now() - Date.parse(job.finished_at ?? "") < AFTER_END_MS);

/** Return query options that poll at `refreshMs`, aligned to the clock so that all such queries refetch together. */
export const onBeat = (refreshMs: Source["refreshMs"]) => ({
  refetchInterval(query: { state: { error: unknown } }) {
    const ms = refreshMs();
    return every(ms && ms - (Date.now() % ms)).refetchInterval(query);
  },
});

function useWish(source: Source, metric: string, wish: Wish, enabled = true) {
  return useQuery({
    queryKey: ["curves", ...source.key, metric, wish],
    queryFn: () => source.read(metric, wish),
    enabled,
    gcTime: KEPT_MS,
    ...onBeat(source.refreshMs),
  });
}

/** Fetch a metric's whole curves first, then merge in higher-resolution points for `range` when they arrive. */
export function useCurves(source: Source, metric: string, axis: Axis, range: Range | null, large: boolean) {
  const points = Math.round(Math.max(128, Math.min(1000, 4000 / source.curves))) * (large ? 2 : 1);
  const whole = useWish(source, metric, { steps: null, points });
  const steps = useMemo(() => whole.data && range && stepsToRefine(whole.data, axis, range), [whole.data, axis, range]);
  const part = useWish(source, metric, { steps: steps ?? [0, 0], points }, Boolean(steps));
  const curves = useMemo(() => {
    if (!steps || !part.data) return whole.data;
    const finer = new Map(part.data.map((curve) => [curve.colour, curve]));
    return whole.data?.map((curve) => refined(curve, finer.get(curve.colour), steps));
  }, [whole.data, part.data, steps]);
  return { curves, error: whole.error ?? part.error, isLoading: whole.isLoading || part.isLoading };
}

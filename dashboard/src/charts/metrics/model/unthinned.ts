import type { Schema } from "@/api/client";
import type { Range } from "../../line";

type Series = Schema["SeriesView"];

/** The maximum number of points per series in one response. */
export const PAGE_POINTS = 10_000;

/** Yield a series in parts that are not downsampled. `read` refetches a range of its steps. */
export async function* unthinned(series: Series, read: (steps: Range) => Promise<Series>): AsyncGenerator<Series> {
  const { steps, total } = series;
  if (total <= steps.length || steps.length < 2) return yield series;
  // Downsampling picks points evenly, so equal slices of `steps` cover about equally many original points.
  const parts = Math.max(2, Math.ceil(total / (0.8 * PAGE_POINTS)));
  const stride = Math.max(1, Math.floor(steps.length / parts));
  for (let i = 0; i < steps.length; i += stride) {
    const next = steps[i + stride];
    yield* unthinned(await read([steps[i] ?? 0, next === undefined ? (steps.at(-1) ?? 0) : next - 1]), read);
  }
}

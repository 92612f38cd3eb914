import type { Schema } from "@/api/client";
import type { Range } from "../../line";

type Series = Schema["SeriesView"];

/** The most that a response has of one series. */
export const PAGE_POINTS = 10_000;

/** A series in parts none of which is thinned. `read` fetches a range of its steps again. */
export async function* unthinned(series: Series, read: (steps: Range) => Promise<Series>): AsyncGenerator<Series> {
  const { steps, total } = series;
  if (total <= steps.length || steps.length < 2) return yield series;
  // Kept points are spread evenly over all points, so equally many of them span about equally many.
  const parts = Math.max(2, Math.ceil(total / (0.8 * PAGE_POINTS)));
  const stride = Math.max(1, Math.floor(steps.length / parts));
  for (let i = 0; i < steps.length; i += stride) {
    const next = steps[i + stride];
    yield* unthinned(await read([steps[i] ?? 0, next === undefined ? (steps.at(-1) ?? 0) : next - 1]), read);
  }
}

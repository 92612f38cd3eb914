// The API sends NaN and infinities as null, and names them in `not_finite`. This module restores them as numbers.

type NotFinite = Record<string, string> | undefined;

/** Return the metrics of a job, a run or a result by name, with non-finite values restored. */
export function metricsOf(document: { metrics: Record<string, number | null>; not_finite?: NotFinite }) {
  const entries = Object.entries(document.metrics);
  return new Map(entries.map(([name, value]) => [name, value ?? Number(document.not_finite?.[name] ?? Number.NaN)]));
}

/** Return the name of the main loss, as the node chooses it for lists: `loss`, else a name such as `train/loss`. */
export function lossName(names: readonly string[]): string | undefined {
  if (names.includes("loss")) return "loss";
  const isOfTraining = (name: string) => Number(/train/i.test(name));
  return names
    .filter((name) => /loss/i.test(name))
    .sort((a, b) => isOfTraining(b) - isOfTraining(a) || a.length - b.length || (a < b ? -1 : 1))[0];
}

/** Return the metric to show first: `wanted` if it exists, else the loss, else the first name. */
export function chooseMetric(names: readonly string[], wanted?: string | null): string | undefined {
  return wanted && names.includes(wanted) ? wanted : (lossName(names) ?? names[0]);
}

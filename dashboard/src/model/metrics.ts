// JSON has null for NaN and infinities, and the API names them beside: here they are numbers again.

type NotFinite = Record<string, string> | undefined;

/** The metrics of a job, a run or a result. */
export function metricsOf(document: { metrics: Record<string, number | null>; not_finite?: NotFinite }) {
  const entries = Object.entries(document.metrics);
  return new Map(entries.map(([name, value]) => [name, value ?? Number(document.not_finite?.[name] ?? Number.NaN)]));
}

/** The metric that stands for the loss, as the node chooses it for lists: `loss`, else one such as `train/loss`. */
export function lossName(names: readonly string[]): string | undefined {
  if (names.includes("loss")) return "loss";
  const isOfTraining = (name: string) => Number(/train/i.test(name));
  return names
    .filter((name) => /loss/i.test(name))
    .sort((a, b) => isOfTraining(b) - isOfTraining(a) || a.length - b.length || (a < b ? -1 : 1))[0];
}

/** The metric to show first: the wanted one if there is such a one, else the loss, else any. */
export function chooseMetric(names: readonly string[], wanted?: string | null): string | undefined {
  return wanted && names.includes(wanted) ? wanted : (lossName(names) ?? names[0]);
}

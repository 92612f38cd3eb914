// JSON has null for NaN and infinities, and the API names them beside: here they are numbers again.

type NotFinite = Record<string, string> | undefined;

/** The metrics of a job, a run or a result. */
export function metricsOf(document: { metrics: Record<string, number | null>; not_finite?: NotFinite }) {
  const entries = Object.entries(document.metrics);
  return new Map(entries.map(([name, value]) => [name, value ?? Number(document.not_finite?.[name] ?? Number.NaN)]));
}

/** The metric to show first: the wanted one if there is such a one, else a loss, else any. */
export function chooseMetric(names: readonly string[], wanted?: string | null): string | undefined {
  if (wanted && names.includes(wanted)) return wanted;
  return names.find((name) => name === "loss") ?? names.find((name) => name.includes("loss")) ?? names[0];
}

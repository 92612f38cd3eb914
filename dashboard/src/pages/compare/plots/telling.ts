// Chooses the parameters that the plots show by default.

import type { Value } from "../runs";

/**
 * Return parameter names, the most informative first: those with more distinct values, and on a tie numeric ones.
 * Unless nothing else differs, omit strings that only name each run, and parameters that only one kind of job has.
 */
export function mostTelling(differing: ReadonlyMap<string, readonly Value[]>): string[] {
  const all = [...differing].map(([name, values]) => {
    const distinct = new Set(values.filter((value) => value !== null));
    const isNumeric = [...distinct].every((value) => typeof value === "number");
    return {
      name,
      rank: distinct.size + (isNumeric ? 0.5 : 0),
      isLabel: !isNumeric && values.length > 3 && distinct.size === values.length,
      // For a parameter with one value: which runs have it.
      holders: distinct.size === 1 ? values.map((value) => Number(value !== null)).join("") : null,
    };
  });
  const alike = new Map<string | null, number>();
  for (const { holders } of all) alike.set(holders, (alike.get(holders) ?? 0) + 1);
  const telling = all.filter(({ isLabel, holders }) => !isLabel && (holders === null || alike.get(holders) === 1));
  return (telling.length ? telling : all).sort((a, b) => b.rank - a.rank).map(({ name }) => name);
}

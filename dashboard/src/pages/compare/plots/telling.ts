// Which parameters the plots begin with.

import type { Value } from "../runs";

/**
 * Those that tell most about the runs come first: the more values, the better, and numbers before other values.
 * Left out, unless nothing else differs, are texts that only name each run, and what one kind of job has and another lacks.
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

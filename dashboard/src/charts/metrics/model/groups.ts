// Searches metric names, and groups them by prefix.

import { chooseMetric } from "@/model/metrics";
import { inNaturalOrder } from "@/model/text";

export interface Group {
  /** The names' common prefix, including its separator; empty for the ungrouped metrics. */
  prefix: string;
  names: string[];
}

/** The minimum group size for a `_` prefix: `class_0` to `class_99` qualify, `train_loss` and `train_time` do not. */
const LEAST_WITH_UNDERSCORE = 6;

/** Return the names that contain all words of `search`, ignoring case; `|` separates alternatives. */
export function matching(names: readonly string[], search: string): string[] {
  const alternatives = search
    .toLowerCase()
    .split("|")
    .flatMap((part) => (part.trim() ? [part.trim().split(/\s+/)] : []));
  if (!alternatives.length) return [...names];
  return names.filter((name) => alternatives.some((words) => words.every((word) => name.toLowerCase().includes(word))));
}

const prefixOf = (name: string) => (/^[^/]+\//.exec(name) ?? /^[^._]+[._]/.exec(name))?.[0] ?? "";

/** Group metric names by prefix. The main loss comes first in its group, and that group comes first. */
export function groupsOf(names: readonly string[]): Group[] {
  const sizes = new Map<string, number>();
  for (const prefix of names.map(prefixOf)) sizes.set(prefix, (sizes.get(prefix) ?? 0) + 1);
  const sorted = names.toSorted(inNaturalOrder);
  const lead = chooseMetric(sorted);
  const groups = new Map<string, string[]>();
  for (const name of sorted.sort((a, b) => Number(b === lead) - Number(a === lead))) {
    const own = prefixOf(name);
    const least = own.endsWith("/") ? 1 : own.endsWith(".") ? 2 : LEAST_WITH_UNDERSCORE;
    const prefix = (sizes.get(own) ?? 0) >= least ? own : "";
    if (!groups.get(prefix)?.push(name)) groups.set(prefix, [name]);
  }
  const [first, ...others] = [...groups].map(([prefix, names]) => ({ prefix, names }));
  return first ? [first, ...others.sort((a, b) => inNaturalOrder(a.prefix, b.prefix))] : [];
}

// What filters, orders and columns name, spelled as the API spells it: `status`, `metrics.loss`, `params."a, b"`.

import type { Schema } from "@/api/client";
import { metricsOf } from "@/model/metrics";

export type Run = Schema["RunView"];
export type Names = Schema["FieldNames"];
export type Value = string | number | boolean;

export const KINDS = ["metrics", "params", "tags"] as const;
export type Kind = (typeof KINDS)[number];

export const QUOTED = /'(?:[^']|'')*'?|"(?:[^"]|"")*"?|`(?:[^`]|``)*`?/;
const ITEM = new RegExp(`(?:${QUOTED.source}|[^,])+`, "g");

/** The items of a comma list, in which names may hold commas between quotes. */
export const splitFields = (list: string) => (list.match(ITEM) ?? []).map((item) => item.trim()).filter(Boolean);

/** Null for a field of the run itself, such as `status`. */
export function namedBy(field: string): { kind: Kind; name: string } | null {
  const kind = KINDS.find((one) => field.startsWith(`${one}.`));
  if (!kind) return null;
  const name = field.slice(kind.length + 1);
  const quote = /^['"`]/.exec(name)?.[0];
  return { kind, name: quote ? name.slice(1, -1).replaceAll(quote + quote, quote) : name };
}

/** Undefined where the run has none, also for a name such as `constructor`. */
export function valueIn(run: Run, kind: Kind, name: string): Value | undefined {
  if (!Object.hasOwn(run[kind], name)) return undefined;
  return run[kind][name] ?? metricsOf(run).get(name);
}

export const lossOf = (run: Run) => (run.loss_metric === null ? undefined : metricsOf(run).get(run.loss_metric));
